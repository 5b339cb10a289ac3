#include "scenario.h"

#include <algorithm>

#include "transport/wire.h"

namespace gradwire::simulator {
namespace {

using namespace std::chrono_literals;

/// This covers the headers and tables of a message's pieces.
constexpr std::size_t kOverheadBytes = 2000;

/// Returns a part of a fixed series of bf16 values, or of incompressible bytes.
Bytes draw_tensor(Seed& seed, std::size_t size, bool is_compressible) {
  constexpr std::size_t kHalfBytes = std::size_t{4} << 20U;
  static const Bytes series = [] {
    Seed source(0);
    Bytes bytes(2 * kHalfBytes);
    for (std::size_t at = 0; at < bytes.size(); at += 8) {
      const std::uint64_t bits = source.bits();
      store(&bytes[at],
            at < kHalfBytes ? bits : (bits & 0x81FF81FF81FF81FFU) | 0x3C003C003C003C00U);
    }
    return bytes;
  }();
  const std::size_t start =
      (is_compressible ? kHalfBytes : 0) + seed.below(kHalfBytes - size) / 2 * 2;
  return {&series[start], &series[start + size]};
}

/// The weights that the connections in one direction carry.
class Weights {
 public:
  Weights(Seed& seed, double max_bytes)
      : seed_(&seed),
        max_bytes_(max_bytes),
        is_compressible_(seed.one_in(3)),
        change_interval_(seed.among({0, 5, 2})),
        new_interval_(seed.among({0, 10, 3})),
        extension_interval_(seed.among({8, 2})),
        tensors_(1 + seed.below(3)) {}

  Message next() {
    if (seed_->one_in(new_interval_)) return {.bytes = draw(seed_->between(1, max_bytes_) - 1)};
    std::shared_ptr<const Bytes>& tensor = tensors_[seed_->below(tensors_.size())];
    if (!tensor) return {.bytes = tensor = draw(seed_->between(max_bytes_ / 8, max_bytes_))};
    if (seed_->one_in(change_interval_)) tensor = changed(*tensor);
    const bool is_extended = seed_->one_in(extension_interval_);
    return {.bytes = is_extended ? extended(*tensor) : tensor, .is_repeat = true};
  }

  Message next_incompressible(std::size_t size) {
    return {.bytes = std::make_shared<Bytes>(draw_tensor(*seed_, size, false))};
  }

 private:
  std::shared_ptr<const Bytes> draw(std::size_t size) {
    return std::make_shared<Bytes>(draw_tensor(*seed_, size, is_compressible_));
  }

  std::shared_ptr<const Bytes> changed(Bytes bytes) {
    const std::size_t gap = 2 * seed_->between(8, 4000);
    // If only the end changes, the pieces of a message wait for different earlier ones.
    const std::size_t start = seed_->below(seed_->one_in(2) ? gap : bytes.size());
    for (std::size_t at = start / 2 * 2; at < bytes.size(); at += gap) ++bytes[at];
    return std::make_shared<Bytes>(std::move(bytes));
  }

  /// Returns a message that has both known and new blocks.
  std::shared_ptr<const Bytes> extended(Bytes bytes) {
    const Bytes more = *draw(seed_->between(max_bytes_ / 8, max_bytes_));
    bytes.insert(bytes.end(), more.begin(), more.end());
    return std::make_shared<Bytes>(std::move(bytes));
  }

  Seed* seed_;
  double max_bytes_;
  bool is_compressible_;
  std::size_t change_interval_, new_interval_, extension_interval_;
  std::vector<std::shared_ptr<const Bytes>> tensors_;
};

MachineSettings draw_machine(Seed& seed) {
  MachineSettings machine;
  machine.threads.switch_interval = seed.among({3, 10, 30, 100});
  machine.threads.stall_interval = seed.among({0, 30, 100, 1000});
  machine.threads.call_time = 1us;
  machine.link.path.bytes_per_s = static_cast<double>(seed.between(2e6, 1e9));
  // The history is used mostly where acknowledgments return soon.
  machine.link.path.round_trip = seed.between(10us, seed.among<Time>({900us, 60ms}));
  machine.link.path.handshake_wait = handshake_wait_of(seed);
  machine.link.send_buffer = seed.between(4e3, 4e6);
  machine.link.receive_buffer = seed.between(4e3, 4e5);
  machine.link.partial_interval = seed.among({0, 0, 20, 3});
  machine.link.loss_interval = seed.among({0, 0, 100, 10});
  return machine;
}

ProcessSettings draw_settings(Seed& seed) {
  using enum transport::Compression;
  ProcessSettings settings;
  transport::Options& options = settings.options;
  options.min_sockets = seed.among({1, 1, 2, 3, 5});
  options.max_sockets = options.min_sockets + seed.among({0, 0, 4});
  options.min_striped_bytes = seed.among({0, 4096, 32768});
  options.threads = seed.among({1, 1, 2, 3, 4, 8});
  options.always_hands_over = seed.one_in(2);
  options.compression = seed.one_in(100) ? max : seed.among({always, always, always, automatic});
  options.timeout = 20s;
  options.first_message = UINT32_MAX - 5;
  settings.budget_segments = seed.one_in(20) ? 0 : seed.among({1, 2, 8, 8});
  settings.lifetime = seed.among({1s, 300s, 300s});
  return settings;
}

/// Returns how many messages from `begin` on NCCL's sockets would hold.
std::size_t count_buffered(const Flow& flow, std::size_t begin, const transport::Options& options,
                           const Network::Settings& link) {
  const std::size_t capacity = link.send_buffer + link.receive_buffer;
  std::size_t total = 0;
  std::size_t largest = 0;
  // The sends that are open together may travel twice, first with the history and then without.
  std::size_t doubled = 0;
  const auto add_doubled = [&](const Message& message) {
    if (message.is_repeat) doubled += message.bytes->size() + kOverheadBytes;
  };
  for (std::size_t i = begin - std::min(begin, flow.open_sends - 1); i < begin; ++i)
    add_doubled(flow.messages[i]);
  for (std::size_t end = begin; end < flow.messages.size(); ++end) {
    const std::size_t size = flow.messages[end].bytes->size();
    total += size + kOverheadBytes;
    largest = std::max(largest, size);
    add_doubled(flow.messages[end]);
    // A piece stays on its socket, so further sockets count only if their buffers take several.
    const std::size_t piece = std::min(largest, transport::kMaxPieceBytes) + kOverheadBytes;
    const bool is_striped = largest >= options.min_striped_bytes && link.send_buffer >= 3 * piece;
    const std::size_t further = is_striped ? options.min_sockets - 1 : 0;
    if (total + doubled > capacity + further * (capacity - piece)) return end - begin;
  }
  return flow.messages.size() - begin;
}

Flow draw_flow(Seed& seed, int sender, Weights& weights, std::size_t count) {
  Flow flow;
  flow.sender = sender;
  flow.open_sends = seed.among({1, 2, 4, 8});
  flow.open_receives = seed.one_in(2) ? flow.open_sends : seed.among({1, 2, 4, 8});
  const std::size_t delay_interval = seed.among({0, 20, 5});
  while (flow.messages.size() < count) {
    Message& message = flow.messages.emplace_back(weights.next());
    message.is_polled = seed.one_in(10);
    if (seed.one_in(delay_interval)) message.send_delay = seed.between(100us, 2s);
    if (seed.one_in(delay_interval)) message.receive_delay = seed.between(1ms, 5s);
  }
  return flow;
}

void add_buffered_sends(Seed& seed, Flow& flow, Weights& weights, const transport::Options& options,
                        const Network::Settings& link) {
  flow.buffered_begin = seed.below(flow.messages.size());
  // Only megabytes reach the sender's own limit on unsent bytes.
  if (link.send_buffer > 800'000 && seed.one_in(8)) {
    flow.buffered_begin = flow.messages.size();
    while (flow.messages.size() < flow.buffered_begin + 3 * options.min_sockets + 2)
      flow.messages.push_back(weights.next_incompressible(200'000));
  }
  flow.buffered_end =
      flow.buffered_begin + count_buffered(flow, flow.buffered_begin, options, link);
}

void add_random_tail(Seed& seed, Flow& flow) {
  flow.tail_begin = flow.messages.size();
  while (flow.messages.size() < flow.tail_begin + flow.open_receives + 6) {
    Bytes bytes(40'000);
    for (std::size_t at = 0; at < bytes.size(); at += 8) store(&bytes[at], seed.bits());
    flow.messages.push_back({.bytes = std::make_shared<Bytes>(std::move(bytes))});
  }
}

std::vector<Fault> draw_faults(Seed& seed, std::size_t completions, Time round_trip) {
  using enum Fault::Kind;
  std::vector<Fault> faults(seed.among({0, 1, 2, 4, 8}));
  for (Fault& fault : faults)
    fault.kind =
        seed.among({lost_pages, lost_pages, lost_pages, memory_shortage, freeze, control_reset});
  if (seed.one_in(4)) faults.resize(faults.size() + completions / 4, {.kind = lost_pages});
  if (seed.one_in(4))
    faults.push_back({.kind = seed.among({data_reset, death, death, abort_with_frozen_peer})});
  for (Fault& fault : faults) {
    fault.process = seed.among({0, 1, 1});
    // The history needs a few messages before it has anything to lose.
    fault.completions = std::max(seed.below(completions), seed.below(completions));
    fault.delay = seed.one_in(2) ? 0ns : seed.between(1us, 2 * round_trip);
    fault.duration = seed.between(10ms, 4s);
  }
  std::ranges::stable_sort(faults, {}, &Fault::completions);
  return faults;
}

/// Lets messages overtake each other on several sockets, while no block is ever lost. A piece that
/// uses its slot too early then shows as a loss.
void reorder_without_faults(Scenario& scenario) {
  scenario.machine.link.loss_interval = 4;
  scenario.machine.link.path.round_trip = 100us;
  for (ProcessSettings& settings : scenario.processes) {
    settings.options.compression = transport::Compression::always;
    settings.options.min_sockets = settings.options.max_sockets = 4;
    settings.options.min_striped_bytes = 0;
    settings.budget_segments = kAmpleSegments;
    settings.lifetime = 300s;
  }
}

}  // namespace

Scenario draw_scenario(Seed& seed) {
  Scenario scenario{
      .machine = draw_machine(seed),
      .processes = {draw_settings(seed), draw_settings(seed)},
      .rounds = {},
  };
  const bool is_reordered = seed.one_in(8);
  if (is_reordered) reorder_without_faults(scenario);
  const Network::Settings& link = scenario.machine.link;
  // Most messages are small, which keeps a seed cheap. Some have several blocks or pieces.
  const double max_bytes = seed.one_in(12) ? 400e3 : seed.among({20e3, 20e3, 40e3, 80e3});
  PerProcess<Weights> weights{Weights(seed, max_bytes), Weights(seed, max_bytes)};
  scenario.rounds.resize(seed.among({1, 1, 1, 2}));
  const std::size_t flows = seed.among({1, 1, 1, 2, 3});
  for (Round& round : scenario.rounds) {
    std::size_t completions = 0;
    while (round.flows.size() < flows) {
      const int sender = round.flows.size() == 1 && seed.one_in(2) ? 1 : 0;
      Flow& flow = round.flows.emplace_back(
          draw_flow(seed, sender, weights.at(sender), 6 + seed.below(16 / flows)));
      if (seed.one_in(3)) {
        add_buffered_sends(seed, flow, weights.at(sender), scenario.processes.at(sender).options,
                           link);
      }
      completions += 2 * flow.messages.size();
      if (seed.one_in(5)) add_random_tail(seed, flow);
    }
    if (!is_reordered) round.faults = draw_faults(seed, completions, link.path.round_trip);
  }
  if (seed.one_in(3)) scenario.rounds.back().exiting_process = seed.among({0, 0, 1});
  return scenario;
}

}  // namespace gradwire::simulator
