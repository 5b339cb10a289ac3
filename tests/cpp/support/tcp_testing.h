// One rank of an all-reduce over the TCP transport, whose values make the sums predictable.
#pragma once

#include <algorithm>

#include "base/fail.h"
#include "transport/tcp.h"

namespace gradwire::testing {

using TcpAddresses = std::vector<std::pair<std::string, std::uint16_t>>;

inline TcpOptions loopback_options() { return {.address = "127.0.0.1", .secret = {1, 2, 3}}; }

class TcpRank {
 public:
  TcpRank(unsigned rank, unsigned world, const TcpOptions& options = loopback_options())
      : rank_(rank), world_(world), group_(rank, world, options), multiplexer_(group_, 0, {}) {}

  TcpGroup& group() { return group_; }

  /// Each rank is a node of its own, so that it uses this many sockets to every other.
  void connect(const TcpAddresses& addresses, unsigned sockets = 1) {
    std::vector<std::uint32_t> nodes(world_);
    for (unsigned r = 0; r < world_; ++r) nodes[r] = r;
    group_.set_peers(addresses);
    group_.set_sockets(nodes, sockets, sockets);
  }

  /// Returns the failure, or "" once the sums have been verified. After a failure it disconnects.
  std::string all_reduce(std::size_t elements) {
    std::string failure;
    try {
      failure = run(elements);
    } catch (const Error& error) {
      failure = error.what();
    }
    if (!failure.empty()) group_.close();
    return failure;
  }

 private:
  static float value(std::size_t index) { return static_cast<float>(index * index % 9973); }

  std::string run(std::size_t elements) {
    std::vector<float> values(elements);
    for (std::size_t i = 0; i < elements; ++i) values[i] = value(i) + static_cast<float>(rank_);
    ExchangeBucket bucket(0, DType::f32, {{.shape = {elements}}}, rank_, world_,
                          {.compress = {.level = 0}, .mean = false});
    const auto exchange = bucket.two_shot(
        {reinterpret_cast<std::uint8_t*>(values.data()), elements * sizeof(float)}, step_++);
    multiplexer_.start(*exchange);
    const TcpProgress progress = multiplexer_.advance(false);
    if (!progress.lost.empty()) return progress.lost;
    if (const auto& error = exchange->error()) return error->what();
    const auto world = static_cast<float>(world_);
    for (std::size_t i = 0; i < elements; ++i)
      if (values[i] != world * value(i) + world * (world - 1) / 2) throw std::logic_error("wrong");
    return "";
  }

  unsigned rank_, world_;
  std::uint32_t step_ = 0;
  TcpGroup group_;
  TcpMultiplexer multiplexer_;
};

}  // namespace gradwire::testing
