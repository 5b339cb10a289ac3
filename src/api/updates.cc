#include "gradwire/updates.h"

#include "api/frame_access.h"
#include "api/lossy_tensor.h"
#include "lossy/codec/elements.h"

namespace gradwire {

CompressedUpdate compress_update(const TensorView& update, std::string_view spec,
                                 std::string_view name, std::uint64_t step,
                                 std::span<const std::uint8_t> state) {
  const auto method = lossy::parse_method(spec, lossy::Use::files).method;
  api::check_tensor(update);
  lossy::check_lossy_dtype(update.dtype);
  lossy::TensorCoder coder = method->make_coder(
      {.name = std::string(name), .shape = {update.shape.begin(), update.shape.end()}}, 0, 1);
  if (!state.empty()) coder.load(state);

  CompressedUpdate result;
  if (!coder.is_dense(step) || coder.pipeline().clips()) {
    lossy::CoderMemory memory;
    Bytes body;
    encode_tensor(coder, {.dtype = update.dtype, .bytes = update.data}, {.step = step},
                  frame::BodyEnd::none, memory, body);
    coder.commit();
    if (lossy::is_lossy_body(body)) frame::append_frame(body, frame::kLossy, true, result.frame);
  }
  result.state = coder.save();
  return result;
}

}  // namespace gradwire
