#include "nccl/coding/piece_codec.h"

#include "nccl/coding/piece_decoder.h"
#include "nccl/coding/piece_encoder.h"

namespace gradwire::nccl {

transport::Codec piece_codec(const std::shared_ptr<history::Monitor>& monitor) {
  const auto usable = [monitor] { return monitor && monitor->start() ? monitor : nullptr; };
  return {
      .make_encoder = [usable] { return std::make_unique<PieceEncoder>(usable()); },
      .make_decoder = [usable] { return std::make_unique<PieceDecoder>(usable()); },
  };
}

}  // namespace gradwire::nccl
