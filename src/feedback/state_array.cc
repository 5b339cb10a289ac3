#include "feedback/state_array.h"

#include <utility>

#include "gradwire/error.h"

namespace gradwire::feedback {

void StateArray::Free::operator()(Placed* placed) const noexcept {
  const std::unique_ptr<Placed> owner(placed);
  placed->memory->free(placed->address);
}

void StateArray::allocate(const std::shared_ptr<DeviceMemory>& memory, std::size_t count) {
  if (placed_ && placed_->count == count && placed_->memory == memory) return;
  placed_.reset(new Placed{.memory = memory, .address = memory->allocate(count), .count = count});
}

void StateArray::blend(DeviceMemory::Blend blend) {
  blend.to = placed_->address;
  blend.count = placed_->count;
  placed_->memory->blend(blend);
  host_ = {};
}

StateArray& StateArray::operator=(const StateArray& other) {
  if (this == &other) return *this;
  if (other.placed_) {
    assign(other.placed_->memory, other.placed_->address, other.size());
  } else {
    host_ = other.host_;
    placed_.reset();
  }
  return *this;
}

void StateArray::assign(const std::shared_ptr<DeviceMemory>& memory, Address from,
                        std::size_t count) {
  try {
    allocate(memory, count);
  } catch (const Error& error) {
    if (error.kind() != ErrorKind::limit) throw;
    *this = StateArray();
    host_.create(count);
    memory->download(host_.values(), from);
    return;
  }
  blend({.own = from});
}

StateArray::Address StateArray::place_on(const std::shared_ptr<DeviceMemory>& memory,
                                         std::size_t count) {
  if (!placed_) {
    const Address address = memory->create(count, host_.values());
    placed_.reset(new Placed{.memory = memory, .address = address, .count = count});
  }
  if (!host_.empty()) host_ = {};
  return placed_->address;
}

std::span<const float> StateArray::values() const {
  if (placed_ && host_.empty()) {
    BasicStateArray<float> copy;
    copy.create(placed_->count);
    placed_->memory->download(copy.values(), placed_->address);
    host_ = std::move(copy);
  }
  return host_.values();
}

std::span<float> StateArray::values() {
  if (placed_) {
    std::as_const(*this).values();
    placed_.reset();
  }
  return host_.values();
}

void StateArray::scale(float factor) {
  if (placed_) {
    blend({.own = placed_->address, .own_factor = factor});
    return;
  }
  for (float& value : values()) value *= factor;
}

void StateArray::combine(float own, float factor, const StateArray& other) {
  if (placed_ && (other.placed_ || other.empty())) {
    blend({
        .own = placed_->address,
        .own_factor = own,
        .adds = true,
        .other = other.placed_ ? other.placed_->address : 0,
        .other_factor = factor,
    });
    return;
  }
  const std::span<float> sums = values();
  const std::span<const float> terms = other.values();
  for (std::size_t i = 0; i < sums.size(); ++i)
    sums[i] = own * sums[i] + factor * (terms.empty() ? 0 : terms[i]);
}

bool StateArray::is_zero() const {
  return std::ranges::all_of(values(), [](float value) { return value == 0; });
}

double StateArray::estimated_squares(std::size_t count) const {
  constexpr std::size_t kSample = 8192;
  if (empty()) return 0;
  if (placed_) return placed_->memory->squared_norm(placed_->address, count);
  // An odd stride visits all columns of a matrix whose width is a power of two.
  const std::size_t stride = (count / kSample) | 1U;
  const std::span<const float> all = values();
  double squares = 0;
  double seen = 0;
  for (std::size_t i = 0; i < count; i += stride, ++seen)
    squares += double{all[i]} * double{all[i]};
  return squares * static_cast<double>(count) / seen;
}

}  // namespace gradwire::feedback
