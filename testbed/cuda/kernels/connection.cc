#include "connection.h"

#include <cstring>
#include <numeric>

namespace cuda_on_cpu {
namespace {

// An LL line is two words, each with 4 bytes of data below a flag. An LL128 line is 15 words of
// data and one flag, and 16 such lines are the unit of a message. A flag is the step plus one.
constexpr std::size_t kWordBytes = 8;
constexpr std::size_t kLlWords = 2;
constexpr std::size_t kLlDataPerWord = 4;
constexpr std::size_t kLl128Payload = 15 * kWordBytes;
constexpr std::size_t kLl128LinesPerUnit = 16;

// With this mode in ncclConnFifo, the proxy has chosen the slot's place in a shared buffer.
constexpr int kModeOffset = 1;
constexpr std::size_t kSlotMode = 0;

}  // namespace

Connection::Connection(const Layout& layout, Address info, const Shape& shape)
    : layout_(&layout), info_(info), shape_(shape) {}

void Connection::begin_sending() {
  step() = round_up(step(), shape_.steps_per_slice * shape_.slices_per_chunk);
}

void Connection::begin_receiving() {
  begin_sending();
  head() = step();
}

std::byte* Connection::try_reserve(std::size_t size) {
  if (head() + kSlots < step() + shape_.steps_per_slice) return nullptr;
  if (shape_.protocol == Protocol::simple) return slot();
  payload_.assign(line_count(size) * line_payload() + 1, {});  // An empty slice has an address too.
  return payload_.data();
}

void Connection::send(std::size_t size) {
  if (shape_.protocol != Protocol::simple) {
    const std::size_t lines = line_count(size);
    for (std::size_t i = 0; i < lines; ++i) {
      write_line(slot() + i * line_bytes(), &payload_[i * line_payload()]);
    }
    size = lines * line_bytes();
  }
  if (has_proxy() && layout_->slot.has_offset) {
    shared_field<std::size_t>(slot_description(), layout_->slot.message_size) = size;
  } else if (has_proxy()) {
    shared_field<int>(slot_description(), layout_->slot.message_size) = static_cast<int>(size);
  }
  step() += shape_.steps_per_slice;
  if (shape_.protocol != Protocol::ll) tail() = step();
}

const std::byte* Connection::try_receive(std::size_t size) {
  if (shape_.protocol == Protocol::simple) {
    return tail() < step() + shape_.steps_per_slice ? nullptr : slot();
  }
  if (!is_polling_) {
    is_polling_ = true;
    missing_lines_.resize(line_count(size));
    std::iota(missing_lines_.begin(), missing_lines_.end(), 0);
    payload_.resize(missing_lines_.size() * line_payload() + 1);
  }
  // Like a GPU's threads, this takes each line as soon as its flags appear, in any order, without
  // waiting for the transport to report the message.
  Address lines = slot();
  std::erase_if(missing_lines_, [&](std::size_t i) {
    return read_line(lines + i * line_bytes(), &payload_[i * line_payload()]);
  });
  return missing_lines_.empty() ? payload_.data() : nullptr;
}

void Connection::release() {
  is_polling_ = false;
  step() += shape_.steps_per_slice;
  head() = step();
}

std::uint64_t& Connection::step() const {
  return field<std::uint64_t>(info_, layout_->connection.step);
}

std::atomic_ref<std::uint64_t> Connection::head() const {
  return shared_field<std::uint64_t>(pointer_field(info_, layout_->connection.head));
}

std::atomic_ref<std::uint64_t> Connection::tail() const {
  return shared_field<std::uint64_t>(pointer_field(info_, layout_->connection.tail));
}

bool Connection::has_proxy() const {
  return pointer_field(info_, layout_->connection.slots) != nullptr;
}

Address Connection::slot_description() const {
  return pointer_field(info_, layout_->connection.slots) + step() % kSlots * layout_->slot.size;
}

Address Connection::slot() const {
  const auto index = static_cast<std::size_t>(shape_.protocol);
  Address buffer = pointer_field(info_, layout_->connection.buffers + index * sizeof(Address));
  if (shape_.protocol == Protocol::simple && has_proxy() && layout_->slot.has_offset &&
      field<int>(slot_description(), kSlotMode) == kModeOffset) {
    return buffer + shared_field<int>(slot_description(), layout_->slot.offset).load();
  }
  return buffer + step() % kSlots * (shape_.buffer_bytes / kSlots);
}

std::size_t Connection::line_count(std::size_t size) const {
  const std::size_t lines = divide_up(size, line_payload());
  return shape_.protocol == Protocol::ll ? lines : round_up(lines, kLl128LinesPerUnit);
}

std::size_t Connection::line_bytes() const {
  return shape_.protocol == Protocol::ll ? kLlWords * kWordBytes : kLl128Payload + kWordBytes;
}

std::size_t Connection::line_payload() const {
  return shape_.protocol == Protocol::ll ? kLlWords * kLlDataPerWord : kLl128Payload;
}

void Connection::write_line(Address line, const std::byte* payload) const {
  const std::uint64_t flag = step() + 1;
  if (shape_.protocol == Protocol::ll128) {
    std::memcpy(line, payload, kLl128Payload);
    shared_field<std::uint64_t>(line, kLl128Payload).store(flag, std::memory_order_release);
    return;
  }
  for (std::size_t i = 0; i < kLlWords; ++i) {
    std::uint64_t word = flag << 32U;
    std::memcpy(&word, payload + i * kLlDataPerWord, kLlDataPerWord);
    shared_field<std::uint64_t>(line, i * kWordBytes).store(word, std::memory_order_release);
  }
}

bool Connection::read_line(Address line, std::byte* payload) const {
  const std::uint64_t flag = step() + 1;
  if (shape_.protocol == Protocol::ll128) {
    if (shared_field<std::uint64_t>(line, kLl128Payload) != flag) return false;
    std::memcpy(payload, line, kLl128Payload);
    return true;
  }
  for (std::size_t i = 0; i < kLlWords; ++i) {
    const std::uint64_t word = shared_field<std::uint64_t>(line, i * kWordBytes);
    if (word >> 32U != flag) return false;
    std::memcpy(payload + i * kLlDataPerWord, &word, kLlDataPerWord);
  }
  return true;
}

}  // namespace cuda_on_cpu
