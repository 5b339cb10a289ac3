// Errors in what a peer has sent, and the numbers by which errors name ranks.
#pragma once

#include <cstdint>
#include <span>

#include "base/fail.h"

namespace gradwire::exchange {

/// See MultiplexerOptions::job_ranks.
using JobRanks = std::span<const std::uint32_t>;

inline unsigned job_rank(JobRanks ranks, unsigned rank) noexcept {
  return rank < ranks.size() ? ranks[rank] : rank;
}

/// Decoders know a peer only by its rank in the exchange. Their caller knows its rank in the job.
class PeerError : public Error {
 public:
  PeerError(unsigned peer, const Error& cause)
      : Error(cause.kind(), formatted("from rank {}: {}", peer, cause.what())),
        peer_(peer),
        cause_(cause) {}

  PeerError in_job(JobRanks ranks) const { return {job_rank(ranks, peer_), cause_}; }

 private:
  unsigned peer_;
  Error cause_;
};

template <typename... Args>
[[noreturn]] void fail_from(unsigned peer, ErrorKind kind, fmt::format_string<Args...> format,
                            Args&&... args) {
  throw PeerError(peer, Error(kind, formatted(format, std::forward<Args>(args)...)));
}

/// Names the peer in what `work` throws.
template <typename Work>
void from_peer(unsigned peer, const Work& work) {
  try {
    work();
  } catch (const Error& error) {
    throw PeerError(peer, error);
  }
}

}  // namespace gradwire::exchange
