#include "nccl/piece_codec.h"

#include "nccl/piece_decoder.h"
#include "nccl/piece_encoder.h"
#include "nccl/settings.h"

namespace gradwire::nccl {

transport::Codec piece_codec(const std::shared_ptr<history::Monitor>& monitor) {
  return {
      .make_encoder = [monitor] { return std::make_unique<PieceEncoder>(monitor); },
      .make_decoder = [monitor] { return std::make_unique<PieceDecoder>(monitor); },
  };
}

transport::Codec piece_codec() {
  const history::Settings settings = history::read_settings(ranks_on_node());
  return piece_codec(settings.budget_bytes == 0 ? nullptr
                                                : std::make_shared<history::Monitor>(settings));
}

}  // namespace gradwire::nccl
