// A list of byte strings as the leading rank last sent it. All ranks keep the same copy, so only
// the entries that have changed need to travel.
#pragma once

#include <map>

#include "base/bytes.h"

namespace gradwire::training::host {

class Mirror {
 public:
  /// Writes how the list differs from the copy.
  void write_changes(std::span<const ByteSpan> list, ByteWriter& out) const;
  /// Reads those. They show at once, and last if `commit` follows.
  void read_changes(ByteReader& in);
  void commit() noexcept;
  void roll_back() noexcept;

  std::size_t size() const noexcept { return changed_size_; }
  ByteSpan operator[](std::size_t index) const;

 private:
  std::vector<Bytes> entries_;  ///< Those from `size_` on are empty.
  std::size_t size_ = 0;
  std::map<std::size_t, Bytes> changes_;
  std::size_t changed_size_ = 0;
};

}  // namespace gradwire::training::host
