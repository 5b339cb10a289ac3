#include "exchange/lossy/sum.h"

#include <algorithm>
#include <cmath>

#include "base/fail.h"
#include "base/numeric/magnitude.h"
#include "base/simd/simd.h"
#include "base/threads/split.h"
#include "exchange/lossy/work.h"
#include "lossless/tensor_decoder.h"

namespace gradwire::exchange {
namespace {

void add_floats(const float* values, std::size_t n, float* sum) noexcept {
  for (std::size_t i = 0; i < n; ++i) sum[i] += values[i];
}

/// Votes of -1, 0 and 1, and magnitudes.
void add_votes(const float* values, std::size_t n, float* votes, float* magnitudes) noexcept {
  for (std::size_t i = 0; i < n; ++i) {
    votes[i] +=
        static_cast<float>(static_cast<int>(values[i] > 0) - static_cast<int>(values[i] < 0));
    magnitudes[i] += std::fabs(values[i]);
  }
}

void scale(float* values, std::size_t n, float factor) noexcept {
  for (std::size_t i = 0; i < n; ++i) values[i] *= factor;
}

void sign_by_votes(const float* magnitudes, std::size_t n, float factor, float* votes) noexcept {
  for (std::size_t i = 0; i < n; ++i) {
    const float sign =
        static_cast<float>(static_cast<int>(votes[i] > 0) - static_cast<int>(votes[i] < 0));
    votes[i] = sign * magnitudes[i] * factor;
  }
}

/// Adds a term's elements from `first` on. Votes are counted if `magnitudes` is not empty.
/// `next`: the first of a sparse term's indices that has not been added.
SumCounts add_term(const lossy::SumTerm& term, std::size_t& next, std::size_t first,
                   std::span<float> sum, std::span<float> magnitudes) {
  const lossy::Selected& decoded = term.decoded;
  if (term.is_decoded && !decoded.all) {  // no method of indices counts votes
    std::size_t i = next;
    SumCounts counts;
    for (; i < decoded.indices.size() && decoded.indices[i] < first + sum.size(); ++i) {
      float& element = sum[decoded.indices[i] - first];
      const auto is_value = static_cast<std::uint64_t>(decoded.values[i] != 0);
      counts.values += is_value;
      counts.elements += is_value & static_cast<std::uint64_t>(element == 0);
      element += decoded.values[i];
    }
    next = i;
    return counts;
  }
  alignas(64) float block[lossy::kCacheBlock];
  if (!term.is_decoded)
    lossy::restore_range(term.symbols.rule, term.symbols.view, term.symbols.scales, first,
                         std::span(block).first(sum.size()));
  const float* values = term.is_decoded ? &decoded.values[first] : block;
  simd::dispatch([&] {
    if (magnitudes.empty())
      add_floats(values, sum.size(), sum.data());
    else
      add_votes(values, sum.size(), sum.data(), magnitudes.data());
  });
  return {.values = sum.size(), .elements = sum.size()};
}

}  // namespace

void LossySum::begin(DType dtype, std::span<const std::uint64_t> shape, std::size_t n,
                     bool is_exact, std::optional<lossy::Rotation> rotation) {
  dtype_ = dtype;
  shape_ = shape;
  rotation_ = std::move(rotation);
  ranks_ = 0;
  counts_votes_ = majority_ && !is_exact;
  n_ = n;
  terms_ = 0;
  counts_ = {};
}

bool LossySum::read_next(ByteReader& in, lossy::SumTerm& term, bool decodes) {
  const std::size_t origin = in.offset();
  const ByteSpan bytes = next_body(in);
  const bool is_lossy = lossy::is_lossy_body(bytes);
  is_lossy ? read_lossy(bytes, origin, term, decodes) : read_exact(bytes, origin, term);
  return is_lossy;
}

void LossySum::add_next(ByteReader& in) {
  if (terms_ == memory_.terms.size()) store_partial_sums();
  ++ranks_;
  lossy::SumTerm& term = memory_.terms[terms_++];
  // An exact body is added at once, so that only one term ever grows to a whole tensor of floats.
  if (!read_next(in, term, rotation_.has_value())) store_partial_sums();
}

const lossy::Selected& LossySum::decode_next(ByteReader& in) {
  read_next(in, memory_.terms.front(), true);
  return memory_.terms.front().decoded;
}

void LossySum::check(const frame::TensorHeader& header, std::span<const std::uint64_t> shape,
                     std::size_t origin) const {
  if (header.dtype != dtype_ || !std::ranges::equal(header.dims, shape))
    fail(ErrorKind::corrupt, "body at byte {}: dtype or shape differs from the tensor's", origin);
}

void LossySum::read_lossy(ByteSpan bytes, std::size_t origin, lossy::SumTerm& term, bool decodes) {
  lossy::Body body = lossy::read_body(bytes, {.origin = origin}, UINT64_MAX);
  const std::uint64_t places = rotation_ ? rotation_->blocks.padded() : 0;
  check(body.header, rotation_ ? std::span(&places, 1) : shape_, origin);
  body.is_message = true;
  term.is_decoded = decodes || body.selection != lossy::Selection::all;
  if (!term.is_decoded) return lossy::read_symbols(body, memory_.decode.scratch, term.symbols);
  lossy::decode_body(body, memory_.decode, term.decoded);
  if (rotation_) turn_back(origin, term.decoded);
}

/// Of a rotated body all elements have values.
void LossySum::turn_back(std::size_t origin, lossy::Selected& decoded) {
  std::vector<float>& values = decoded.values;
  if (!decoded.all) {
    std::vector<float> all(rotation_->blocks.padded(), 0.0F);
    for (std::size_t i = 0; i < values.size(); ++i) all[decoded.indices[i]] = values[i];
    values = std::move(all);
    decoded.all = true;
  }
  lossy::rotate_back(values, *rotation_);
  if (!all_finite(values))
    fail(ErrorKind::corrupt, "body at byte {}: values too large to be rotated", origin);
}

void LossySum::read_exact(ByteSpan bytes, std::size_t origin, lossy::SumTerm& term) {
  Buffer& elements = memory_.decode.symbols.storage;
  elements.resize(n_ * element_size(dtype_));
  const frame::TensorBody body = frame::read_tensor_body(bytes, 0, origin, false, elements.size());
  check(body.header, shape_, origin);
  lossless::TensorDecoder(body, false).decode_all(elements, memory_.decode.scratch);
  term.is_decoded = term.decoded.all = true;
  term.decoded.values.resize(n_);
  lossy::to_floats(elements, dtype_, term.decoded.values);
}

template <typename Use>
void LossySum::for_each_block(const Use& use) {
  const int parts = threads_for(n_);
  if (parts == 1) {
    counts_ += for_blocks(0, n_, use);
    return;
  }
  std::vector<SumCounts> counts(static_cast<std::size_t>(parts));
  split_range(n_, lossy::kCacheBlock, parts,
              [&](std::size_t begin, std::size_t end, std::size_t part) {
                counts[part] = for_blocks(begin, end, use);
              });
  for (const SumCounts& counted : counts) counts_ += counted;
}

template <typename Use>
SumCounts LossySum::for_blocks(std::size_t begin, std::size_t end, const Use& use) const {
  std::array<std::size_t, std::tuple_size_v<decltype(memory_.terms)>> next{};
  for (std::size_t t = 0; t < terms_; ++t) {
    const auto& indices = memory_.terms[t].decoded.indices;
    next[t] = static_cast<std::size_t>(std::ranges::lower_bound(indices, begin) - indices.begin());
  }
  SumCounts counts;
  alignas(64) float blocks[2][lossy::kCacheBlock];
  for (std::size_t first = begin; first < end; first += lossy::kCacheBlock) {
    const std::size_t n = std::min(lossy::kCacheBlock, end - first);
    const auto sum = std::span(blocks[0]).first(n);
    const auto magnitudes = std::span(blocks[1]).first(counts_votes_ ? n : 0);
    if (ranks_ > terms_) {
      std::copy_n(&memory_.sum[first], n, sum.data());
      if (counts_votes_) std::copy_n(&memory_.magnitudes[first], n, magnitudes.data());
    } else {
      std::ranges::fill(sum, 0.0F);
      std::ranges::fill(magnitudes, 0.0F);
    }
    for (std::size_t t = 0; t < terms_; ++t)
      counts += add_term(memory_.terms[t], next[t], first, sum, magnitudes);
    use(first, sum, magnitudes);
  }
  return counts;
}

void LossySum::store_partial_sums() {
  if (memory_.sum.size() < n_) memory_.sum.resize(n_);
  if (counts_votes_ && memory_.magnitudes.size() < n_) memory_.magnitudes.resize(n_);
  for_each_block([&](std::size_t first, std::span<float> sum, std::span<float> magnitudes) {
    std::copy_n(sum.data(), sum.size(), &memory_.sum[first]);
    if (counts_votes_)
      std::copy_n(magnitudes.data(), magnitudes.size(), &memory_.magnitudes[first]);
  });
  terms_ = 0;
}

void LossySum::write_as(DType dtype, std::span<std::uint8_t> elements) {
  const float factor = 1.0F / static_cast<float>(ranks_);
  const std::size_t width = element_size(dtype);
  for_each_block([&](std::size_t first, std::span<float> sum, std::span<float> magnitudes) {
    simd::dispatch([&] {
      if (counts_votes_)
        sign_by_votes(magnitudes.data(), sum.size(), factor, sum.data());
      else if (ranks_ > 1)
        scale(sum.data(), sum.size(), factor);
    });
    lossy::from_floats(sum, dtype, elements.subspan(first * width, sum.size() * width));
  });
}

void LossySum::write_mean(std::span<std::uint8_t> elements) { write_as(dtype_, elements); }

std::span<float> LossySum::mean() {
  if (memory_.sum.size() < n_) memory_.sum.resize(n_);
  write_as(DType::f32, {reinterpret_cast<std::uint8_t*>(memory_.sum.data()), n_ * sizeof(float)});
  return std::span(memory_.sum).first(n_);
}

}  // namespace gradwire::exchange
