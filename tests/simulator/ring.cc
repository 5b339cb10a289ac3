#include "ring.h"

#include <algorithm>

#include "base/formatted.h"
#include "gradwire/error.h"

namespace gradwire::simulator {
namespace {

/// NCCL's default buffer holds four slices of a collective.
constexpr std::size_t kRingSlots = 4;
constexpr std::size_t kRingSliceBytes = std::size_t{1} << 20U;
constexpr std::chrono::seconds kMaxStepTime{5};

}  // namespace

Ring::Ring(Machine& machine, const Cluster& cluster, const MakeChannel& make_channel)
    : machine_(&machine), cluster_(&cluster) {
  for (int sender = 0; sender < sending_nodes(cluster); ++sender) {
    for (std::size_t i = 0; i < Cluster::kChannels; ++i) {
      Channel* const channel = channels_.emplace_back(make_channel(sender)).get();
      ends_.push_back({.channel = channel, .index = i, .node = sender, .sends = true});
      ends_.push_back({.channel = channel, .index = i, .node = 1 - sender, .sends = false});
    }
  }
}

void Ring::connect() {
  run_proxies([](const End& end) {
    const bool is_connected = end.sends ? end.channel->connect() : end.channel->accept();
    return is_connected ? Progress::finished : Progress::none;
  });
}

Time Ring::run_step(std::size_t step) {
  const Scheduler& scheduler = machine_->scheduler;
  const bool is_collective = cluster_->traffic == Cluster::Traffic::collective;
  const Operation operation{
      .tensor = cluster_->tensor,
      .needs_peer = is_collective && has_hints(machine_->seed),
      .step = step,
  };
  const Time start = scheduler.now() + cluster_->skew;
  for (End& end : ends_) end.posted = end.done = 0;
  run_proxies([&](End& end) {
    return end.node == 1 && scheduler.now() < start ? Progress::none : advance(end, operation);
  });
  return scheduler.now() - start;
}

void Ring::close() {
  run_proxies([](const End& end) {
    if (end.sends) end.channel->close_sender();
    if (!end.sends) end.channel->close_receiver();
    return Progress::finished;
  });
}

void Ring::run_proxies(const Poll& poll) {
  std::array<std::vector<End*>, 4> processes;
  for (End& end : ends_)
    processes.at(end.node + (end.sends && cluster_->is_split.at(end.node) ? 2 : 0)).push_back(&end);
  std::vector<const Scheduler::Thread*> threads;
  for (const std::vector<End*>& ends : processes) {
    if (ends.empty()) continue;
    threads.push_back(&machine_->scheduler.start(ends[0]->node, [&] { run_proxy(ends, poll); }));
  }
  for (const Scheduler::Thread* const thread : threads) machine_->scheduler.join(*thread);
}

void Ring::run_proxy(std::vector<End*> ends, const Poll& poll) try {
  Scheduler& scheduler = machine_->scheduler;
  const Time deadline = scheduler.now() + kMaxStepTime;
  while (!ends.empty()) {
    const Time start = scheduler.now();
    if (start > deadline) machine_->seed.fail("a ring waits for ever");
    bool has_advanced = false;
    std::erase_if(ends, [&](End* end) {
      const Progress progress = poll(*end);
      has_advanced |= progress != Progress::none;
      return progress == Progress::finished;
    });
    if (!has_advanced) scheduler.wait(nullptr, start + kSpinTime);
  }
} catch (const Error& error) {
  machine_->seed.fail(formatted("a connection has failed: {}", error.what()));
}

Ring::Progress Ring::advance(End& end, const Operation& operation) {
  const std::size_t count = operation.tensor.bytes / Cluster::kChannels / kRingSliceBytes;
  if (end.posted <
      std::min({count, end.done + kRingSlots, end.sends ? available_slices(end) : count})) {
    const Slice slice{
        .operation = &operation,
        .offset = (end.index * count + end.posted++) * kRingSliceBytes,
        .bytes = kRingSliceBytes,
    };
    if (end.sends) end.channel->send(slice);
    if (!end.sends) end.channel->receive(slice);
    return Progress::some;
  }
  if (end.done == end.posted ||
      !(end.sends ? end.channel->test_send() : end.channel->test_receive()))
    return Progress::none;
  return ++end.done == count ? Progress::finished : Progress::some;
}

std::size_t Ring::available_slices(const End& sender) const {
  const bool is_collective = cluster_->traffic == Cluster::Traffic::collective;
  if (!is_collective && sender.node == 0) return SIZE_MAX;
  const auto entry = std::ranges::find_if(ends_, [&](const End& end) {
    return !end.sends && end.node == sender.node && end.index == sender.index;
  });
  if (!is_collective) return entry->done;
  // Each rank of the node sends a chunk of two slices before it needs one.
  return entry->done / 2 * 2 + (cluster_->is_split.at(sender.node) ? 4 : 2);
}

}  // namespace gradwire::simulator
