// Memory for state that has the size of a model, and that every step rewrites.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace gradwire {

/// Bytes that are aligned to cache lines.
class StateMemory {
 public:
  /// Memory of at least this size is large.
  static constexpr std::size_t kLeastMappedBytes = std::size_t{1} << 16U;

  StateMemory() = default;
  StateMemory(const StateMemory& other) : StateMemory() { *this = other; }
  StateMemory(StateMemory&& other) noexcept { swap(other); }
  StateMemory& operator=(const StateMemory& other);
  StateMemory& operator=(StateMemory&& other) noexcept;
  ~StateMemory();

  /// Gives empty memory `size` zeros, and leaves any other as it is.
  void create(std::size_t size);
  void assign(std::span<const std::uint8_t> source);
  std::size_t size() const noexcept { return size_; }
  /// Throws unsupported if the content is lost, as copying does.
  void* data();
  const void* data() const;

  /// From now on, a forked process that calls parent_pages::release loses large memory. A data
  /// loader's workers would otherwise keep an old copy of each page. This also holds for whatever
  /// is assigned later, and for copies.
  void keep_from_children() noexcept;
  /// True in a process that has released the content. It can still assign and destroy.
  bool is_lost() const noexcept;

 private:
  /// The content is unspecified.
  explicit StateMemory(std::size_t size);
  void check_not_lost() const;
  void swap(StateMemory& other) noexcept;

  void* data_ = nullptr;
  std::size_t size_ = 0;
  std::uint64_t generation_ = 0;  ///< It is 0 unless parent_pages lists the memory.
  bool is_kept_from_children_ = false;
};

}  // namespace gradwire
