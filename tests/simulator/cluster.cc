#include "cluster.h"

#include "base/formatted.h"

namespace gradwire::simulator {

Cluster draw_cluster(Seed& seed) {
  using namespace std::chrono_literals;
  using enum Cluster::Traffic;
  using enum Tensor::Kind;
  Cluster cluster;
  cluster.machine.threads.charges_work = true;
  const bool has_many_cores = seed.one_in(2);
  for (unsigned& cores : cluster.machine.cores)
    cores = has_many_cores ? seed.among({8, 12, 16}) : seed.among({1, 1, 2, 3, 4, 8, 16});
  Network::Settings& link = cluster.machine.link;
  link.path.bytes_per_s = seed.among({5e9, 10e9, 10e9, 25e9, 25e9}) / 8;
  link.path.round_trip = seed.between(40us, 200us);
  link.send_buffer = std::size_t{4} << 20U;
  link.receive_buffer = std::size_t{6} << 20U;
  // These are NCCL's defaults in general, on Google Cloud and on AWS.
  std::tie(cluster.sockets, cluster.helper_threads) =
      seed.among<std::pair<unsigned, unsigned>>({{1, 0}, {4, 4}, {16, 2}});
  cluster.traffic = seed.among({collective, collective, one_way, forwarded});
  const bool is_split = seed.one_in(2);
  cluster.is_split = {is_split || cluster.traffic == forwarded, is_split};
  cluster.tensor = {
      .kind = seed.among({fresh, repeated, slightly_changed}),
      .name = seed.bits(),
      .bytes = std::size_t{cluster.traffic == one_way ? 24U : 16U} << 20U,
      .is_compressible = !seed.one_in(6),
  };
  if (cluster.traffic == collective && seed.one_in(3)) cluster.skew = seed.between(100us, 2ms);
  cluster.is_rebuilt = seed.one_in(4);
  return cluster;
}

std::string describe(const Cluster& cluster) {
  constexpr std::array kTraffic{"collective", "one-way", "forwarded"};
  constexpr std::array kData{"fresh", "repeated", "changed", "partly repeated"};
  return formatted(
      "{:.0f} Gbit/s, {} sockets, {} and {} threads, {}, {} {}{}{}{}",
      cluster.machine.link.path.bytes_per_s * 8e-9, cluster.sockets, cluster.machine.cores[0],
      cluster.machine.cores[1], kTraffic.at(static_cast<std::size_t>(cluster.traffic)),
      kData.at(static_cast<std::size_t>(cluster.tensor.kind)),
      cluster.tensor.is_compressible ? "bf16" : "noise", cluster.is_split[1] ? ", split" : "",
      cluster.skew > Time() ? ", skewed" : "", cluster.is_rebuilt ? ", rebuilt" : "");
}

}  // namespace gradwire::simulator
