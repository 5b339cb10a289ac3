#include "mpi/collectives/half_overflows.h"

#include <numeric>

#include "base/number.h"
#include "base/simd/simd.h"

namespace gradwire::mpi {
namespace {

bool is_nonfinite_half(const std::uint8_t* element) {
  constexpr unsigned kExponent = 0x7c00;
  return (load<std::uint16_t>(element) & kExponent) == kExponent;
}

bool has_nonfinite_half(ByteSpan halves) {
  return simd::dispatch([data = halves.data(), count = halves.size() / 2] {
    unsigned found = 0;
    for (std::size_t i = 0; i < count; ++i) found |= is_nonfinite_half(data + (2 * i)) ? 1U : 0U;
    return found != 0;
  });
}

}  // namespace

HalfOverflows::Terms HalfOverflows::Terms::copy_of(Context& context, ByteSpan halves,
                                                   double factor) {
  std::shared_ptr<Buffer> copy = context.scratch->take(halves.size());
  std::ranges::copy(halves, copy->begin());
  return {.values = {copy->data(), halves.size()}, .factor = factor, .copy = copy};
}

void HalfOverflows::begin() {
  ByteWriter out(floats_);
  with_number(terms_.dtype, [&]<typename Type>(Type /*type*/) {
    for (std::size_t i = 0; i < means_.size() / 2; ++i) {
      if (!is_nonfinite_half(&means_[2 * i])) continue;
      const auto term = static_cast<float>(Type::load(&terms_.values[i * Type::kBytes]));
      out.u32(std::bit_cast<std::uint32_t>(term * static_cast<float>(terms_.factor)));
    }
  });
  const Communicator& communicator = *context_->communicator;
  std::vector<unsigned> ranks(communicator.world());
  std::iota(ranks.begin(), ranks.end(), 0U);
  const exchange::AdditionRule rule{
      .order = order_,
      .world = communicator.world(),
      .bucket_elements = floats_.size() / sizeof(float),
  };
  mean_.emplace(*context_, tags_, Addition::of_all(rule, communicator.topology()), std::move(ranks),
                Buffers::in_place(floats_), Route::automatic);
}

void HalfOverflows::end() {
  const std::uint8_t* next = floats_.data();
  for (std::size_t at = 0; at < means_.size(); at += 2) {
    if (!is_nonfinite_half(&means_[at])) continue;
    std::array<std::uint8_t, 2> half{};
    F16::store(half.data(), F32::load(next));
    if (!is_nonfinite_half(half.data())) std::ranges::copy(half, &means_[at]);
    next += sizeof(float);
  }
}

bool HalfOverflows::progress() {
  if (!mean_ && has_nonfinite_half(means_)) begin();
  const bool moved = mean_ && mean_->progress();
  is_done_ = !mean_ || mean_->is_done();
  if (is_done_ && mean_) end();
  return moved || is_done_;
}

}  // namespace gradwire::mpi
