// All ranks' multiplexers in one process, on connections that behave like Gloo's: a send completes
// only into a posted receive, and a rank posts and takes them only for peers that it expects.
#pragma once

#include <algorithm>
#include <deque>
#include <functional>
#include <random>

#include "gradwire/multiplexer.h"

namespace gradwire::testing {

class SimulatedNetwork {
 public:
  using Starter = std::function<std::unique_ptr<Exchange>(unsigned rank, std::size_t index)>;
  using Tamper = std::function<void(unsigned from, std::span<std::uint8_t> segment)>;

  SimulatedNetwork(unsigned world, const MultiplexerOptions& options, std::size_t receives)
      : wires_(world * world), started_(world), receives_(receives) {
    for (unsigned r = 0; r < world; ++r) ranks_.emplace_back(r, world, options);
  }

  /// Every rank will start `count` exchanges, as its window allows.
  void plan(std::size_t count, Starter starter, Tamper tamper = nullptr) {
    count_ = count;
    finished_ = 0;
    starter_ = std::move(starter);
    tamper_ = std::move(tamper);
    for (auto& exchanges : started_) exchanges.clear();
  }

  /// With instant CPUs. Returns the number of one-way trips until nothing moves any more.
  std::size_t run_in_trips(std::optional<unsigned> stalled = std::nullopt) {
    for (std::size_t trips = 0;; ++trips) {
      for (unsigned r = 0; r < ranks_.size(); ++r)
        while (r != stalled && work(r)) {
        }
      bool moved = false;
      for (std::size_t w = 0; w < wires_.size(); ++w)
        while (carry(w)) moved = true;
      if (!moved) return trips;
    }
  }

  void run_at_random(std::uint64_t seed) {
    std::mt19937_64 random(seed);
    for (int idle = 0; idle < 50; ++idle) {
      const auto r = static_cast<unsigned>(random() % ranks_.size());
      for (auto burst = random() % 8; burst > 0 && work(r); --burst) idle = 0;
      if (carry(random() % wires_.size())) idle = 0;
    }
    run_in_trips();
  }

  bool is_finished() const { return finished_ == count_ * ranks_.size(); }
  const Exchange& exchange(unsigned rank, std::size_t index) const {
    return *started_[rank][index];
  }
  std::size_t bytes_sent() const { return bytes_sent_; }
  std::size_t bytes_sent(unsigned from, unsigned to) const {
    return wires_[from * ranks_.size() + to].bytes;
  }

 private:
  struct Wire {
    std::deque<Segment> sends, posted;
    std::size_t arrived = 0, bytes = 0;
  };

  bool work(unsigned r) {
    Multiplexer& rank = ranks_[r];
    bool moved = false;
    for (const unsigned p : rank.expected()) {
      Wire& wire = wires_[p * ranks_.size() + r];
      while (wire.posted.size() + wire.arrived < receives_)
        wire.posted.push_back(rank.post_receive(p));
      if (wire.arrived == 0) continue;
      --wire.arrived;
      rank.received(p);
      wire.posted.push_back(rank.post_receive(p));
      moved = true;
    }
    moved |= rank.progress();
    while (std::optional<Segment> segment = rank.next_send()) {
      bytes_sent_ += segment->bytes.size();
      Wire& wire = wires_[r * ranks_.size() + segment->peer];
      wire.bytes += segment->bytes.size();
      wire.sends.push_back(*segment);
    }
    for (; rank.next_finished(); ++finished_) moved = true;
    if (moved || started_[r].size() == count_ || !rank.has_room()) return moved;
    rank.start(*started_[r].emplace_back(starter_(r, started_[r].size())));
    return true;
  }

  bool carry(std::size_t w) {
    Wire& wire = wires_[w];
    if (wire.sends.empty() || wire.posted.empty()) return false;
    const auto from = static_cast<unsigned>(w / ranks_.size());
    const auto filled = wire.posted.front().bytes.first(wire.sends.front().bytes.size());
    std::ranges::copy(wire.sends.front().bytes, filled.begin());
    if (tamper_) tamper_(from, filled);
    ranks_[from].sent(wire.sends.front().peer);
    wire.sends.pop_front();
    wire.posted.pop_front();
    ++wire.arrived;
    return true;
  }

  std::vector<Multiplexer> ranks_;
  std::vector<Wire> wires_;  ///< by sender, then receiver
  std::vector<std::vector<std::unique_ptr<Exchange>>> started_;
  std::size_t receives_;
  Starter starter_;
  Tamper tamper_;
  std::size_t count_ = 0, finished_ = 0, bytes_sent_ = 0;
};

}  // namespace gradwire::testing
