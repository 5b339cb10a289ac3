// What a TcpGroup shares with the multiplexers that run over it.
#pragma once

#include <atomic>
#include <unistd.h>

#include "exchange/protocol/peer_error.h"
#include "transport/mesh.h"
#include "transport/tcp.h"

namespace gradwire {

struct TcpGroup::State {
  unsigned rank = 0, world = 1;
  std::vector<std::uint32_t> job_ranks;
  transport::Mesh mesh;
  // NOLINTBEGIN(readability-redundant-member-init): designated initializers may omit these
  std::vector<transport::Mesh::Peer> peers = {};
  std::weak_ptr<Bytes> probe = {};
  // NOLINTEND(readability-redundant-member-init)
  pid_t process = ::getpid();
  std::atomic<transport::Clock::time_point> last_progress = transport::Clock::now();
};

/// Names the peer in the failure of a connection.
std::string describe_loss(exchange::JobRanks ranks, unsigned peer, const Error& failure);

}  // namespace gradwire
