// One communicator of a cluster. Each process has a proxy thread that spins, and GPUs take no time.
#pragma once

#include "channel.h"
#include "cluster.h"

namespace gradwire::simulator {

/// The caller's thread must belong to neither node.
class Ring {
 public:
  using MakeChannel = std::function<std::unique_ptr<Channel>(int sender)>;

  Ring(Machine& machine, const Cluster& cluster, const MakeChannel& make_channel);

  void connect();
  /// Returns the time from the later node's start until all sends and receives are done.
  Time run_step(std::size_t step);
  void close();

 private:
  struct End {
    Channel* channel = nullptr;
    std::size_t index = 0;  ///< Both nodes number their channels alike.
    int node = 0;
    bool sends = false;
    std::size_t posted = 0;
    std::size_t done = 0;
  };
  enum class Progress : std::uint8_t { none, some, finished };
  using Poll = std::function<Progress(End&)>;

  /// Each proxy polls the ends of its process until they have finished.
  void run_proxies(const Poll& poll);
  void run_proxy(std::vector<End*> ends, const Poll& poll);
  Progress advance(End& end, const Operation& operation);
  /// Returns how many slices the node can have produced from those that it has received.
  std::size_t available_slices(const End& sender) const;

  Machine* machine_;
  const Cluster* cluster_;
  std::vector<std::unique_ptr<Channel>> channels_;
  std::vector<End> ends_;
};

}  // namespace gradwire::simulator
