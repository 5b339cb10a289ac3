// A Device for tests: its memory is the host's, and each call has ended when it returns.
#pragma once

#include <atomic>
#include <cstring>
#include <deque>
#include <new>

#include "device/device.h"
#include "simt/warp.h"

namespace simt_on_cpu {

class FiberDevice final : public gradwire::device::Device {
 public:
  using Address = gradwire::device::Address;
  using Stream = gradwire::device::Stream;

  std::uint32_t launches() const { return launches_; }

  Address allocate(std::size_t bytes, Stream /*stream*/) override {
    return gradwire::device::address_of(std::memset(operator new(bytes, kAlignment), 0xa5, bytes));
  }
  void free(Address memory, Stream /*stream*/) noexcept override {
    operator delete(gradwire::device::pointer_to(memory), kAlignment);
  }
  void copy(Address to, Address from, std::size_t bytes, Stream /*stream*/) override {
    std::memcpy(gradwire::device::pointer_to(to), gradwire::device::pointer_to(from), bytes);
  }
  void fill(Address memory, std::uint8_t byte, std::size_t bytes, Stream /*stream*/) override {
    std::memset(gradwire::device::pointer_to(memory), byte, bytes);
  }
  bool is_idle(Stream /*stream*/) override { return true; }
  void wait(Stream /*stream*/) override {}
  bool is_capturing(Stream /*stream*/) override { return false; }

  void run(std::string_view kernel, std::uint32_t blocks, const void* arguments,
           Stream /*stream*/) override {
    prepare(kernel, blocks, arguments, ++launches_)();
  }

 protected:
  void* allocate_pinned(std::size_t bytes) override { return pinned_.emplace_back(bytes).data(); }

 private:
  static constexpr std::align_val_t kAlignment{256};

  std::atomic<std::uint32_t> launches_ = 0;
  std::deque<std::vector<char>> pinned_;
};

}  // namespace simt_on_cpu
