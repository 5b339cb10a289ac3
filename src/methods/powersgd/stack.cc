#include "methods/powersgd/stack.h"

#include <algorithm>

#include "base/fail.h"

namespace gradwire::lossy {
namespace {

/// A stack is saved as this byte, the number of matrices as a varint, and the state of each with
/// its length in front. A single matrix has only its own state, which begins with version 1.
constexpr std::uint8_t kStackVersion = 2;

}  // namespace

bool is_stack(std::span<const std::uint64_t> shape, const LowRankOptions& options) {
  constexpr std::uint64_t kLongKernel = 32;
  if (shape.size() != 3 || shape[0] == 0 || is_dense(shape.subspan(1), options)) return false;
  const auto [shorter, longer] = std::minmax(shape[1], shape[2]);
  return is_dense(shape, options) || (shorter >= kLongKernel && shape[0] <= longer);
}

LowRankStack::LowRankStack(const LowRankOptions& options, const std::string& name,
                           std::span<const std::uint64_t> shape)
    : is_stack_(is_stack(shape, options)) {
  LowRankOptions own = options;
  for (std::uint64_t i = 0; i < (is_stack_ ? shape[0] : 1); ++i, ++own.seed)
    now_.emplace_back(own, name, shape.subspan(is_stack_ ? 1 : 0));
}

void LowRankStack::set_matrix_rank(unsigned rank) {
  for (LowRank& matrix : now_) matrix.set_matrix_rank(rank);
}

bool LowRankStack::begin(std::span<const float> values, float* factors) {
  before_ = now_;
  for (std::size_t i = 0; i < size(); ++i) {
    const auto factor = now_[i].begin(values.subspan(i * view().size(), view().size()));
    if (!factor) return false;
    factors = std::ranges::copy(*factor, factors).out;
  }
  return true;
}

bool LowRankStack::proceed(std::span<const float> values, const float* means, float* factors) {
  const std::size_t n = now_.front().round_values(0);
  for (std::size_t i = 0; i < size(); ++i) {
    const auto factor =
        now_[i].proceed(values.subspan(i * view().size(), view().size()), {means + i * n, n});
    if (!factor) return false;
    factors = std::ranges::copy(*factor, factors).out;
  }
  return true;
}

bool LowRankStack::finish(const float* means) {
  const std::size_t n = now_.front().round_values(now_.front().rounds() - 1);
  for (std::size_t i = 0; i < size(); ++i)
    if (!now_[i].finish({means + i * n, n})) return false;
  return true;
}

LowRankMatrix LowRankStack::joined(LowRankMatrix (LowRank::*matrix)() const) const {
  LowRankMatrix all = (now_.front().*matrix)();
  for (const LowRank& later : std::span(now_).subspan(1)) {
    const LowRankMatrix one = (later.*matrix)();
    all.left.insert(all.left.end(), one.left.begin(), one.left.end());
    all.right.insert(all.right.end(), one.right.begin(), one.right.end());
  }
  all.count = size();
  return all;
}

double LowRankStack::mean_squared_norm() const noexcept {
  double sum = 0;
  for (const LowRank& matrix : now_) sum += matrix.mean_squared_norm();
  return sum;
}

void LowRankStack::discard() noexcept {
  if (is_pending()) now_ = std::exchange(before_, {});
}

Bytes LowRankStack::save() const {
  if (!is_stack_) return now_.front().save();
  return source_bytes([this](const ByteSink& sink) {
    sink(ByteSpan(&kStackVersion, 1));
    sink_varint(size(), sink);
    for (const LowRank& matrix : now_) sink_sized(matrix.save(), sink);
  });
}

std::uint64_t LowRankStack::saved_bound() const {
  const std::size_t fields = is_stack_ ? 64 : 32;
  const LowRank& first = now_.front();
  const std::size_t rank = std::max(first.matrix_rank(), first.options().max_matrix_rank);
  return size() * (fields + sizeof(float) * rank * std::max(view().rows, view().columns));
}

void LowRankStack::load(ByteSpan bytes) {
  if (!is_stack_) {
    now_.front().load(bytes);
    return;
  }
  ByteReader in(bytes);
  const std::uint8_t version = in.u8("low_rank state, version");
  // Releases up to 0.6 factored the stack as one matrix, whose warm start fits none of these.
  if (version == 1) return;
  if (version != kStackVersion)
    fail(ErrorKind::unsupported, "low_rank state: version {}, this build reads up to {}", version,
         kStackVersion);
  if (const std::uint64_t count = in.varint("low_rank state, matrices"); count != size())
    fail(ErrorKind::invalid_argument, "low_rank state: saved for {} matrices, the parameter has {}",
         count, size());
  for (LowRank& matrix : now_)
    matrix.load(in.bytes("low_rank state", in.count("low_rank state, length", in.left())));
  in.expect_end("low_rank state");
}

}  // namespace gradwire::lossy
