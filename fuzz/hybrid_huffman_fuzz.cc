// Builds a tensor from the input, checks its round trip under `dhuff` or `hhuff` on every CPU
// target, and decodes edits of its frame. With checksums, an edited frame must be refused.

#include <optional>

#include "base/simd/simd.h"
#include "fuzz_input.h"
#include "gradwire/compress.h"

namespace {

using namespace gradwire;
using fuzz::expect;

/// Decodes on every target; all must agree on the result, or on refusing the frame.
std::optional<Bytes> decoded_everywhere(const Bytes& frame, bool verify) {
  std::vector<std::optional<Bytes>> results;
  for (const simd::Target target : simd::targets()) {
    simd::use(target);
    try {
      results.emplace_back(decompress(frame, {.max_output = 1U << 20U, .verify = verify}).data);
    } catch (const Error&) {
      results.emplace_back();
    }
    expect(results.back() == results.front(), "all targets decode alike");
  }
  return results.front();
}

/// Each byte of the pattern, which repeats, makes a run of zeros or moves the exponent.
Bytes values_from(const Bytes& pattern, std::size_t n, std::size_t width) {
  Bytes values(n * width);
  unsigned exponent = 120;
  for (std::size_t i = 0, k = 0; i < n && !pattern.empty(); ++i, ++k) {
    const unsigned step = pattern[k % pattern.size()];
    if (step < 16) {
      values[(i + 1) * width - 1] = static_cast<std::uint8_t>(step << 7U);
      i += step / 2;
      continue;
    }
    if (step >= 240) exponent += 17 * step;
    const std::size_t upper = (exponent + step % 8) << 7U ^ (k * step & 0x807FU);
    store(&values[(i + 1) * width - 2], static_cast<std::uint16_t>(upper));
    if (width == 4 && step % 3 == 0) values[i * width + 1] = static_cast<std::uint8_t>(step);
  }
  return values;
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming)
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  fuzz::FuzzInput input(data, size);
  if (size >= 4 && std::memcmp(data, "GRDW", 4) == 0) {  // Golden and malformed frames are seeds.
    decoded_everywhere(input.rest(), false);
    return 0;
  }
  constexpr std::array kZeros{Zeros::automatic, Zeros::runs, Zeros::bitmap};
  const auto dtype = static_cast<DType>(input.between(1, 3));
  const Coder coder = input.flag() ? Coder::dhuff : Coder::hhuff;
  const CompressOptions options{.coder = coder, .zeros = kZeros[input.between(0, 2)]};
  const std::uint64_t most = input.u8() < 224 ? 2100 : 70000;
  const std::array shape{input.between(1, most)};
  const Bytes edits = input.bytes(12);
  const Bytes original = values_from(input.rest(), shape[0], element_size(dtype));
  const TensorView tensor{.dtype = dtype, .shape = shape, .data = original};

  Bytes frame = compress(tensor, options);
  frame.shrink_to_fit();
  for (const simd::Target target : simd::targets()) {
    simd::use(target);
    expect(compress(tensor, options) == frame, "all targets write the same bytes");
  }
  expect(frame.size() <= compress_bound(dtype, shape[0]), "the bound holds");
  expect(decoded_everywhere(frame, true) == original, "the round trip is bit-identical");
  for (std::size_t i = 0; i + 3 <= edits.size(); i += 3) {
    frame[load<std::uint16_t>(&edits[i]) % frame.size()] ^= edits[i + 2];
    decoded_everywhere(frame, false);
    expect(decoded_everywhere(frame, true).value_or(original) == original, "damage does not pass");
  }
  return 0;
}
