// Builds a tensor that repeats the input, checks its round trip, and decodes edits of its frame.
// With checksums, an edited frame must be refused or restore the same elements.

#include <optional>

#include "fuzz_input.h"
#include "gradwire/compress.h"

namespace {

using namespace gradwire;
using fuzz::expect;

std::optional<Bytes> restored(const Bytes& frame, bool verify) {
  try {
    return decompress(frame, {.max_output = 2U << 20U, .verify = verify}).data;
  } catch (const Error&) {
    return std::nullopt;
  }
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming)
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  fuzz::FuzzInput input(data, size);
  if (size >= 4 && std::memcmp(data, "GRDW", 4) == 0) {  // Golden and malformed frames are seeds.
    restored(input.rest(), false);
    return 0;
  }
  const auto dtype = static_cast<DType>(input.between(1, 15));
  const int level = input.flag() ? 3 : 2;
  const std::vector<std::uint64_t> shape{input.between(1, 256), input.between(1, 256)};
  const Bytes edits = input.bytes(12);
  const Bytes pattern = input.rest();
  Bytes original(shape[0] * shape[1] * element_size(dtype));
  for (std::size_t i = 0; i < original.size() && !pattern.empty(); i += pattern.size())
    std::memcpy(&original[i], pattern.data(), std::min(pattern.size(), original.size() - i));
  // Noise in a part of the tensor brings the forecast near its thresholds.
  const std::size_t noise = edits.empty() ? 0 : original.size() * edits.back() / 255;
  std::uint64_t state = size;
  for (std::size_t i = 0; i + sizeof state <= noise; i += sizeof state) {
    state = state * 6364136223846793005U + 1442695040888963407U;
    store(&original[i], state ^ state >> 32U);
  }

  Bytes frame = compress({.dtype = dtype, .shape = shape, .data = original}, {.level = level});
  frame.shrink_to_fit();
  expect(frame.size() <= compress_bound(dtype, shape[0] * shape[1]), "the bound holds");
  expect(restored(frame, true) == original, "the round trip is bit-identical");
  for (std::size_t i = 0; i + 3 <= edits.size(); i += 3) {
    frame[load<std::uint16_t>(&edits[i]) % frame.size()] ^= edits[i + 2];
    restored(frame, false);
    expect(restored(frame, true).value_or(original) == original, "damage does not pass");
  }
  return 0;
}
