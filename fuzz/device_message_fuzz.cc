// Runs the GPU's kernels on fibers. Any values come back, and a message with any edits is refused
// or decoded within its buffers.

#include "device/message.h"
#include "fuzz_input.h"
#include "gradwire/error.h"
#include "simt/fiber_device.h"

// NOLINTNEXTLINE(readability-identifier-naming)
extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  using namespace gradwire;
  using device::address_of;
  fuzz::FuzzInput input(data, size);
  const auto dtype = static_cast<DType>(input.between(1, 3));
  const std::size_t count = input.between(1, device::kTile + 300);
  const Bytes edits = input.bytes(3 * input.between(0, 8));
  const Bytes pattern = input.rest();
  Bytes values(count * element_size(dtype));
  for (std::size_t i = 0; i < values.size() && !pattern.empty(); ++i)
    values[i] = pattern[i % pattern.size()];

  simt_on_cpu::FiberDevice fibers;
  device::MessageCoder coder(fibers, dtype, count, nullptr);
  Bytes message(device::message_bound(dtype, count));
  coder.encode(address_of(values.data()), address_of(message.data()));
  message.resize(coder.finish());
  message.shrink_to_fit();
  Bytes decoded(values.size());
  const auto decode = [&] {
    coder.decode(address_of(message.data()), message.size(), address_of(decoded.data()));
    coder.finish();
  };
  decode();
  fuzz::expect(decoded == values, "the values come back");

  for (std::size_t i = 0; i + 3 <= edits.size(); i += 3)
    message[load<std::uint16_t>(&edits[i]) % message.size()] ^= edits[i + 2];
  try {
    decode();
  } catch (const Error& error) {
    fuzz::expect(error.kind() == ErrorKind::corrupt, "damage is reported as such");
  }
  return 0;
}
