// The plugin never sends pipeline `repeats`, so it links this file instead of that pipeline's code.
// Programs that also link the library, such as the C++ tests, leave this file out.

#include "base/fail.h"
#include "lossless/repeats/decoder.h"

namespace gradwire::lossless {

std::unique_ptr<ChunkDecoder> make_repeats_decoder(const frame::TensorBody& /*body*/,
                                                   DecodeNested /*decode_nested*/) {
  fail(ErrorKind::unsupported, "its tensor has pipeline 10, which the plugin does not read");
}

}  // namespace gradwire::lossless
