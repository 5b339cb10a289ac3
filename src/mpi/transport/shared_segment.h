// Memory that one process allocates and the others on its machine map.
//
// It is a memfd. That has no name, so a killed job leaves nothing behind, and the size of /dev/shm
// does not limit it. MPI_Win_allocate_shared has neither property, and may hang when it fails.
#pragma once

#include <cstdint>
#include <memory>
#include <span>

#include "store/system_calls.h"

namespace gradwire::mpi {

class SharedSegment {
 public:
  /// What another process needs to map a segment. All zeros stand for none.
  struct Address {
    std::uint64_t process = 0;
    std::uint64_t descriptor = 0;
    std::uint64_t token = 0;  ///< It is random, and proves that a mapping is of this segment.
    std::uint64_t bytes = 0;
  };

  /// Returns zeroed memory that has no pages yet, or null if the system refuses.
  static std::shared_ptr<SharedSegment> create(std::size_t bytes);
  /// Returns null if this process cannot see the segment, as from another container or machine.
  static std::shared_ptr<SharedSegment> open(const Address& address);

  SharedSegment(const Address& address, OpenFile file, std::span<std::uint8_t> mapping)
      : address_(address), file_(std::move(file)), mapping_(mapping) {}
  ~SharedSegment();
  SharedSegment(const SharedSegment&) = delete;
  SharedSegment& operator=(const SharedSegment&) = delete;
  SharedSegment(SharedSegment&&) = delete;
  SharedSegment& operator=(SharedSegment&&) = delete;

  const Address& address() const noexcept { return address_; }
  /// They begin at a page.
  std::span<std::uint8_t> bytes() const noexcept { return mapping_.first(address_.bytes); }
  /// Allocates the pages of this process's own segment, and tells whether there is memory for them.
  /// Without that, touching one could raise SIGBUS.
  bool allocate() const;
  /// Gives its descriptor back. No further process can map it then.
  void close_file() noexcept { file_ = OpenFile(); }

 private:
  Address address_;
  OpenFile file_;
  std::span<std::uint8_t> mapping_;  ///< The token follows the bytes.
};

}  // namespace gradwire::mpi
