// One bit for each element of a sequence, such as the positions of a chunk's zeros. The bits are
// kept in words of 64, so that a loop can skip or copy a run of equal bits at once.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace gradwire {

class Bitmap {
 public:
  static constexpr std::size_t kWordBits = 64;

  std::size_t size() const noexcept { return size_; }
  /// Returns the number of set bits.
  std::size_t count() const noexcept { return count_; }
  bool is_full() const noexcept { return count_ == size_; }
  /// Bit i is bit i % 64 of word i / 64. At least one more bit follows the last, and all those that
  /// follow it are clear.
  std::span<const std::uint64_t> words() const noexcept { return words_; }

  /// Makes n bits that are all set.
  void fill(std::size_t n);
  /// Makes a bit for each value, which is set if that value is not `other`.
  template <typename T>
  void mark_unequal(std::span<const T> values, T other);
  /// Makes n clear bits, and lets write(words) set some. Bits beyond the last are cleared again.
  template <typename Write>
  void assign(std::size_t n, const Write& write) {
    size_ = n;
    words_.assign(n / kWordBits + 1, 0);
    write(std::span(words_));
    recount();
  }
  void invert() noexcept;
  /// Sets the bits that are set in `other`, which has the same size.
  void include(const Bitmap& other) noexcept;

  /// Writes each bit as a byte, 0 or 1.
  void unpack(std::uint8_t* flags) const noexcept;

 private:
  void clear_padding() noexcept;
  void recount() noexcept;

  std::vector<std::uint64_t> words_;
  std::size_t size_ = 0, count_ = 0;
};

}  // namespace gradwire
