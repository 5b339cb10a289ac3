// What a caller may ask of the codec, and the limits a decoder keeps.
#pragma once

#include <cstdint>
#include <string_view>

namespace gradwire {

/// Entropy coder of symbols. `automatic`: huffman unless ans saves 1 % or more of the chunk bytes.
/// `dhuff` and `hhuff` are the methods of those names. They ignore `level`, `tables` and `pairs`.
enum class Coder : std::uint8_t { automatic, huffman, ans, stored, dhuff, hhuff };

/// Where code tables come from. `hybrid`: the cheaper of dynamic and static by exact cost.
enum class Tables : std::uint8_t { hybrid, dynamic, fixed, gennorm };

Coder parse_coder(std::string_view name);    ///< "auto", "huffman", "ans", "stored"
Tables parse_tables(std::string_view name);  ///< "hybrid", "dynamic", "static", "gennorm"

/// How zeros are located. `automatic` takes the form that is estimated to be smallest. `runs` and
/// `bitmap` differ only under `dhuff` and `hhuff`; elsewhere both take the smaller of the two.
enum class Zeros : std::uint8_t { automatic, none, in_band, runs, bitmap };

struct CompressOptions {
  /// A compression level, which converts from and to `int`. An unset one reads as 2, but leaves a
  /// call free to have another default: MPI's all-reduces take 0.
  class Level {
   public:
    constexpr Level() noexcept = default;
    // NOLINTBEGIN(*-explicit-*): it is written and read as a number
    constexpr Level(int value) noexcept : value_(value), is_set_(true) {}
    constexpr operator int() const noexcept { return value_; }
    // NOLINTEND(*-explicit-*)
    constexpr bool is_set() const noexcept { return is_set_; }

   private:
    int value_ = 2;
    bool is_set_ = false;
  };

  /// 0 single-pass SIMD coding, 1 entropy-coded exponents, 2 scales and signs predicted, 3 values
  /// predicted. Level 0 ignores `tables`, `zeros`, `pairs` and the coders `huffman` and `ans`.
  Level level = {};
  Coder coder = Coder::automatic;
  Tables tables = Tables::hybrid;
  Zeros zeros = Zeros::automatic;  ///< for study; leave it automatic
  bool pairs = true;               ///< allow joint codes of neighbours
  bool checksum = true;            ///< XXH3-64 over headers and chunks
  /// Chunks, and small tensors of archives, are shared out; same bytes. See gradwire/threads.h to
  /// lend threads instead of having them started for each call.
  int threads = 1;
};

struct DecompressOptions {
  std::uint64_t max_output = 0;  ///< bytes; 0 means default_max_output()
  bool verify = true;            ///< compare checksums where the frame has them
  int threads = 1;
};

}  // namespace gradwire
