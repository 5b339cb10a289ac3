#include "exchange/lossy/clipping.h"

#include "lossy/codec/body.h"

namespace gradwire::exchange {
namespace {

void clip_in_place(const LossyPart& tensor, const LossyCall& call) {
  const std::span<std::uint8_t> elements = elements_of(tensor);
  const float factor =
      tensor.coder->clip_factor({.dtype = call.dtype, .bytes = elements}, call.step);
  if (factor == 1) return;
  const std::size_t width = element_size(call.dtype);
  lossy::for_each_block(0, tensor.n, [&](std::size_t first, std::span<float> block) {
    const std::span<std::uint8_t> own = elements.subspan(first * width, block.size() * width);
    lossy::to_floats(own, call.dtype, block);
    for (float& value : block) value *= factor;
    lossy::from_floats(block, call.dtype, own);
  });
}

}  // namespace

ExchangeFactory with_clipping(std::vector<LossyPart> tensors, ExchangeFactory start) {
  std::erase_if(tensors, [](const LossyPart& part) { return !part.coder->pipeline().clips(); });
  if (tensors.empty()) return start;
  return [tensors = std::move(tensors), start = std::move(start)](const LossyCall& call) {
    for (const LossyPart& tensor : tensors)
      if (call.is_exact(tensor)) clip_in_place(tensor, call);
    return start(call);
  };
}

}  // namespace gradwire::exchange
