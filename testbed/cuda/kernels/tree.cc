#include "tree.h"

#include <algorithm>

namespace cuda_on_cpu {

Stage tree_all_reduce(const Channel& channel, Protocol protocol, const Collective& call,
                      const Share& share) {
  const Connection::Shape shape{
      .protocol = protocol,
      .buffer_bytes = channel.buffer_bytes(protocol),
  };
  const auto block = [&](const Channel::Peers& from, const Channel::Peers& to, bool reads,
                         bool stores) {
    Block result;
    result.reduction = call.reduction();
    result.scale = call.type->scale;
    result.factor = call.factor;
    for (const std::size_t peer : from) {
      result.in.push_back(channel.from(peer, Channel::Use::collective, shape));
    }
    for (const std::size_t peer : to) {
      result.out.push_back(channel.to(peer, Channel::Use::collective, shape));
    }
    for (std::size_t at = share.begin; at < share.end; at += share.chunk_bytes) {
      const std::size_t size = std::min(share.chunk_bytes, share.end - at);
      result.slices.push_back({
          .size = size,
          .input = reads ? &call.input[at] : nullptr,
          .output = stores ? &call.output[at] : nullptr,
          .receives = true,
          .sends = true,
      });
    }
    return result;
  };
  const Channel::Peers parent = channel.tree_parent();
  const Channel::Peers children = channel.tree_children();
  if (parent.empty()) return {block(children, children, /*reads=*/true, /*stores=*/true)};
  return {
      block(children, parent, /*reads=*/true, /*stores=*/false),
      block(parent, children, /*reads=*/false, /*stores=*/true),
  };
}

}  // namespace cuda_on_cpu
