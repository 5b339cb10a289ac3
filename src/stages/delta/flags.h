// The run code of runs.h for flags in a bitmap. Where the rare flags are close together, tables
// code several at once. The bits are the same as those of write_runs.
#pragma once

#include <cstdint>
#include <vector>

#include "base/bits.h"
#include "base/simd/bitmap.h"
#include "stages/delta/law.h"

namespace gradwire::delta {

/// It takes at most kMaxChunk flags at a time, and keeps its working memory.
class FlagCoder {
 public:
  void write(const Bitmap& flags, const RunCode& code, BitWriter& out);
  /// Reads `count` flags. Returns false for bits that no writer makes, or that end too soon.
  bool read(BitReader& in, std::uint32_t count, const RunCode& code, Bitmap& flags);

 private:
  void reserve(std::size_t count);

  std::vector<std::uint16_t> places_;  ///< of the rare flags that no table has coded
  std::vector<std::uint8_t> decoded_;
};

}  // namespace gradwire::delta
