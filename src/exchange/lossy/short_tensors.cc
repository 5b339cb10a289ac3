#include "exchange/lossy/short_tensors.h"

namespace gradwire::exchange {

bool is_short(const LossyPart& part) noexcept {
  // Beyond this size, the scales of a matrix's rows and columns are worth a body that knows them.
  constexpr std::uint64_t kShortMatrix = 1024;
  return !part.begin && part.n <= (part.coder->shape().size() < 2 ? kShortVector : kShortMatrix);
}

ShortTensors::ShortTensors(const LossyPiece& piece, const LossyWork& work) : work_(&work) {
  for (const LossyPart& part : piece.parts) {
    if (!contains(part)) continue;
    parts_.push_back(&part);
    elements_ += part.n;
  }
  if (parts_.empty()) return;
  // The tensors differ in scale, which level 0 follows row by row. A few would not repay the
  // padding.
  constexpr std::uint64_t kRow = 64;
  constexpr std::uint64_t kFewestInRows = 2048;
  const bool has_rows = elements_ >= kFewestInRows;
  padded_ = has_rows ? (elements_ + kRow - 1) / kRow * kRow : elements_;
  shape_ = has_rows ? std::vector{padded_ / kRow, kRow} : std::vector{elements_};
}

void ShortTensors::encode(Bytes& payload) const {
  if (parts_.empty()) return;
  Buffer& joined = work_->memory.decode.symbols.storage;
  joined.resize(padded_ * element_size(work_->dtype));
  auto to = joined.begin();
  for (const LossyPart* part : parts_) to = std::ranges::copy(elements_of(*part), to).out;
  std::fill(to, joined.end(), 0);
  const ByteSpan body = work_->exact_body(joined, shape_, /*is_fast=*/true);
  append_body(body, payload);
  work_->stats.lossy.exact += body.size();
}

SumCounts ShortTensors::average(std::span<ByteReader> ranks) const {
  if (parts_.empty()) return {};
  LossySum sum(work_->dtype, shape_, work_->memory);
  sum.add_next_of_all(ranks);
  std::span<float> means = sum.dense_mean();
  for (const LossyPart* part : parts_) {
    store_exact_mean(means.first(part->n), *part);
    means = means.subspan(part->n);
  }
  return {.values = ranks.size() * elements_, .elements = elements_};
}

std::vector<float> ShortTensors::decode(ByteReader& in) const {
  if (parts_.empty()) return {};
  LossySum sum(work_->dtype, shape_, work_->memory);
  sum.add_next(in);
  const std::span<const float> values = sum.dense_mean().first(elements_);
  return {values.begin(), values.end()};
}

}  // namespace gradwire::exchange
