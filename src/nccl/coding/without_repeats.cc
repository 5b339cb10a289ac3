// The plugin never sends pipeline `repeats`, so it links this file instead of that pipeline's code.
// Programs that also link the library, such as the C++ tests, leave this file out.

#include "base/fail.h"
#include "lossless/repeats/decoder.h"

namespace gradwire::lossless {

void decode_repeats(const frame::TensorBody& /*body*/, std::uint64_t /*c*/,
                    std::span<std::uint8_t> /*out*/, Scratch& /*scratch*/) {
  fail(ErrorKind::unsupported, "its tensor has pipeline 10, which the plugin does not read");
}

}  // namespace gradwire::lossless
