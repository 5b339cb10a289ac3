// CHOCO-Gossip (Koloskova, Stich, Jaggi 2019): ranks approach the mean of their values by sending
// compressed differences to their neighbors in a graph. See docs/guide/internet.md.
#pragma once

#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "gradwire/lossy.h"

namespace gradwire {

/// Undirected edges between ranks.
using Graph = std::vector<std::pair<unsigned, unsigned>>;

/// One rank's state: 12 bytes per value, whatever the number of neighbors. Not thread-safe.
class Gossip {
 public:
  /// `spec`: "choco", optionally with parameters and a compressor, as in
  /// "choco(topology=torus)+topk(keep=0.01)". `graph` replaces the spec's topology.
  /// Throws Error(invalid_argument) for an invalid spec and for a graph that is not connected.
  Gossip(std::string_view spec, const std::vector<LossyTensor>& tensors, unsigned rank,
         unsigned world, const std::optional<Graph>& graph = {});
  ~Gossip();
  Gossip(const Gossip&) = delete;
  Gossip& operator=(const Gossip&) = delete;
  Gossip(Gossip&&) noexcept;
  Gossip& operator=(Gossip&&) noexcept;

  std::vector<unsigned> neighbors() const;
  /// The consensus step size of each tensor that has elements.
  std::vector<double> gammas() const;
  std::uint64_t rounds() const noexcept;
  /// What all ranks must share, one item per line.
  const std::string& agreement() const noexcept;

  /// Makes the next differences relative to `origin`, which must be identical on all ranks.
  /// Initially it is zero; common initial weights are a better start. `rounds` sets the counter
  /// that seeds and schedules follow.
  void restart(std::span<const float> origin, std::uint64_t rounds = 0);
  /// Starts a round, which updates `values` (all tensors, concatenated) in place. They and this
  /// object must outlive the exchange. After a failed round the values are partly updated, and all
  /// ranks must call `restart` or `load`. `link_bytes_per_s`: see LossyStep.
  std::unique_ptr<Exchange> round(std::span<float> values, double link_bytes_per_s = 0);

  std::vector<std::uint8_t> save() const;
  /// Changes nothing if it throws: invalid_argument for the state of another rank or configuration,
  /// corrupt for damage. If neighbors load different checkpoints, their next round fails.
  void load(std::span<const std::uint8_t> bytes);

  struct State;

 private:
  std::unique_ptr<State> state_;
};

}  // namespace gradwire
