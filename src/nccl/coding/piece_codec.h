// The plugin's codec: the history, and level 0 for what is new.
#pragma once

#include "nccl/history/monitor.h"
#include "transport/codec.h"

namespace gradwire::nccl {

/// Without a monitor there is no history.
transport::Codec piece_codec(const std::shared_ptr<history::Monitor>& monitor);

}  // namespace gradwire::nccl
