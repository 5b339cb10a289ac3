// What an archive's writer remembers of its tensors, in flat arrays: an allocation for each would
// take longer than coding a small tensor at level 0.
#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "api/source_header.h"
#include "frame/archive.h"
#include "gradwire/compress.h"

namespace gradwire::api {

class NameSet {
 public:
  /// Returns false if the name is there already.
  bool insert(std::string_view name);
  /// Takes back the last insertion.
  void erase_last();
  void reserve(std::size_t more);
  void clear();

 private:
  struct Slot {
    std::uint32_t hash = 0;
    std::uint32_t number = 0;  ///< of the name, from 1; 0 in a free slot
  };

  std::string_view name_of(std::uint32_t number) const;

  std::string text_;
  std::vector<std::size_t> ends_{0};
  std::vector<Slot> slots_;  ///< a power of two, at most half of them in use
  std::size_t last_ = 0;
};

/// The dtype, shape and size of each entry of a directory.
class TensorKinds {
 public:
  void add(const TensorView& tensor);
  void add_alias(std::size_t index) { kinds_.push_back(kinds_[index]); }
  void truncate(std::size_t count);
  std::vector<SourceTensor> with_names(std::span<const frame::ArchiveEntry> entries) const;

 private:
  struct Kind {
    std::uint64_t bytes;
    std::size_t first_dim;
    std::uint32_t rank;
    DType dtype;
  };

  std::vector<Kind> kinds_;
  std::vector<std::uint64_t> dims_;
};

}  // namespace gradwire::api
