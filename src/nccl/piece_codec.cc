#include "nccl/piece_codec.h"

#include "nccl/piece_decoder.h"
#include "nccl/piece_encoder.h"

namespace gradwire::nccl {

transport::Codec piece_codec(const std::shared_ptr<history::Monitor>& monitor) {
  return {
      .make_encoder = [monitor] { return std::make_unique<PieceEncoder>(monitor); },
      .make_decoder = [monitor] { return std::make_unique<PieceDecoder>(monitor); },
  };
}

}  // namespace gradwire::nccl
