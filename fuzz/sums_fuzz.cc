// Any f32 values round-trip through the coder for sums with any divisor. All instruction sets write
// the same body, and agree on what an edited body means.

#include <optional>

#include "base/simd/simd.h"
#include "fuzz_input.h"
#include "lossless/sums/coder.h"
#include "lossless/sums/divisor.h"
#include "lossless/sums/lower_halves.h"

namespace {

using namespace gradwire;
using fuzz::expect;
namespace sums = lossless::sums;

/// Returns the result of `work`, or nothing if it throws.
std::optional<Bytes> agreed_result(const auto& work) {
  const auto attempt = [&](simd::Target target) -> std::optional<Bytes> {
    simd::use(target);
    try {
      sums::Memory memory;
      return work(memory);
    } catch (const Error&) {
      return std::nullopt;
    }
  };
  std::optional<Bytes> expected = attempt(simd::Target::scalar);
  expect(attempt(simd::targets().back()) == expected, "all instruction sets agree");
  return expected;
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming)
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  fuzz::FuzzInput input(data, size);
  const auto fallback = static_cast<unsigned>(input.between(0, sums::kMaxDivisor)) | 1U;
  Bytes values(4 * input.between(1, input.u8() == 255 ? 40'000 : 1000));
  const std::uint64_t mask = input.between(0, UINT32_MAX);
  const Bytes edits = input.bytes(12);
  const Bytes pattern = input.rest();
  for (std::size_t i = 0; i < values.size() && !pattern.empty(); ++i)
    values[i] = static_cast<std::uint8_t>(pattern[i % pattern.size()] & mask >> (i % 4 * 8));

  const auto encode = [&](sums::Memory& memory) {
    Bytes out(2 * (values.size() + lossless::kFastSlack));
    const unsigned divisor = sums::find_divisor(values).value_or(fallback);
    out.resize(sums::encode(values, divisor, memory, out).value_or(0));
    return Bytes(out.begin(), out.end());  // A sanitizer notices any read beyond this exact size.
  };
  Bytes body = agreed_result(encode).value_or(Bytes());
  const auto decode = [&](sums::Memory& memory) {
    Bytes out(values.size());
    sums::decode(body, memory, out);
    return out;
  };
  expect(agreed_result(decode) == values, "the round trip is bit-identical");
  for (std::size_t i = 0; i + 3 <= edits.size(); i += 3) {
    body[load<std::uint16_t>(&edits[i]) % body.size()] ^= edits[i + 2];
    agreed_result(decode);
  }
  return 0;
}
