#include "race.h"

#include "base/formatted.h"
#include "gradwire/error.h"
#include "nccl_rank.h"
#include "transport/policy/hint_rule.h"

namespace gradwire::simulator {
namespace {

using namespace std::chrono_literals;

constexpr int kFewRoundTrips = 4;

/// The channels by the rank that sends on them.
using Channels = PerProcess<std::vector<std::unique_ptr<Channel>>>;

struct Times {
  Time warming{};   ///< until the first warm step begins
  Time running{};   ///< until the last kernel has ended
  Time draining{};  ///< from then until the last send is done
};

/// A rank without patience leaves `lingering` after its last kernel, or after `earliest` if that
/// is later. A rank that is ahead of plain sockets may have run into a late peer that they did not.
struct Leaving {
  Time earliest{};
  Time lingering = kNever;
};

/// A packet of a busy link also waits in its queue.
Time few_round_trips(const Path& path) {
  return kFewRoundTrips * (path.round_trip + queue_time(path));
}

Time job_time(const PerProcess<Times>& times) {
  return std::max(times[0].running + times[0].draining, times[1].running + times[1].draining);
}

Time warm_time(const PerProcess<Times>& times) {
  return job_time(times) - std::max(times[0].warming, times[1].warming);
}

std::vector<Channel*> pointers_to(const std::vector<std::unique_ptr<Channel>>& channels) {
  std::vector<Channel*> pointers;
  pointers.reserve(channels.size());
  for (const auto& channel : channels) pointers.push_back(channel.get());
  return pointers;
}

/// Runs both ranks, which start together once they are connected. Each leaves when its sends are
/// done, and at the latest when `leaving` says so.
PerProcess<Times> run_ranks(Machine& machine, const Program& program, const Channels& channels,
                            const PerProcess<Leaving>& leaving) {
  Scheduler& scheduler = machine.scheduler;
  PerProcess<Times> times;
  int connected = 0;
  const auto run_rank = [&](int id) {
    NcclRank rank(machine, program, id, pointers_to(channels.at(id)),
                  pointers_to(channels.at(1 - id)));
    rank.connect();
    ++connected;
    scheduler.notify(&connected);
    while (connected < 2) scheduler.wait(&connected);
    const Time start = scheduler.now();
    Time warming{};
    std::map<std::size_t, Path> changes = program.path_changes;
    for (const Operation& operation : program.operations) {
      if (const auto change = changes.extract(operation.step); change && id == 0)
        machine.network.change_path(change.mapped());
      if (id == 1 && operation.step == program.lossy_step) machine.pages.lose_some(id);
      rank.run(operation);
      if (operation.step < program.first_warm_step) warming = scheduler.now() - start;
    }
    const Time end = scheduler.now();
    const auto [earliest, lingering] = leaving.at(id);
    rank.drain(lingering == kNever ? kNever : std::max(end, start + earliest) + lingering);
    times.at(id) = {.warming = warming, .running = end - start, .draining = scheduler.now() - end};
    if (program.endings.at(id) == Ending::exit) machine.network.kill(id);
    rank.close();
  };
  std::vector<const Scheduler::Thread*> threads;
  for (const int id : {0, 1}) {
    threads.push_back(&scheduler.start(id, [&, id] {
      try {
        run_rank(id);
      } catch (const Error& error) {
        machine.seed.fail(formatted("rank {} fails where sockets do not: {}", id, error.what()));
      }
    }));
  }
  for (const Scheduler::Thread* const thread : threads) scheduler.join(*thread);
  return times;
}

PerProcess<Times> run_on_sockets(Seed& seed, const Program& program) {
  PerProcess<Times> times;
  Machine world{.seed = seed, .settings = program.machine};
  run_on(world, [&] {
    Channels channels;
    for (auto& own : channels)
      while (own.size() < program.channels) own.push_back(make_socket_channel(world));
    times = run_ranks(world, program, channels, {});
  });
  return times;
}

/// Returns the bytes that a rank can have left in NCCL's buffers when its last kernel ends.
std::size_t last_buffered_bytes(const Program& program, int rank) {
  std::size_t bytes = 0;
  int count = 0;
  for (std::size_t i = program.operations.size(); i > 0 && count < 8; --i) {
    const Operation& operation = program.operations[i - 1];
    const bool is_mutual =
        operation.kind == Operation::Kind::collective || operation.kind == Operation::Kind::swap;
    if (!is_mutual && operation.root != rank) continue;
    bytes += operation.tensor.bytes;
    ++count;
  }
  return std::min(bytes, program.channels * program.buffer_bytes);
}

/// A rank that exits or aborts must give its sends as long as on plain sockets, and in addition
/// the time in which their bytes would cross the link.
PerProcess<Leaving> leaving_times(const Program& program, const PerProcess<Times>& on_sockets) {
  const Path& path = program.machine.link.path;
  PerProcess<Leaving> leaving;
  for (const int id : {0, 1}) {
    const Time margin =
        few_round_trips(path) + transfer_time(path, last_buffered_bytes(program, id));
    // On plain sockets too, only a rank that destroys its communicator can outwait a late peer.
    if (program.endings.at(id) == Ending::destroy || on_sockets.at(id).draining > margin) continue;
    leaving.at(id) = {
        .earliest = on_sockets.at(id).running,
        .lingering = on_sockets.at(id).draining + margin,
    };
  }
  return leaving;
}

/// `waited_in_vain` counts the bytes that went without the history because a receiver seemed late.
void check_gain(Seed& seed, const Program& program, const std::vector<StepBytes>& steps,
                std::uint64_t waited_in_vain) {
  seed.reach("steady program");
  if (waited_in_vain > 0 && !program.late_step) seed.fail("a punctual receiver is taken as late");
  const bool is_disturbed = program.late_step || program.lossy_step;
  for (std::size_t i = is_disturbed ? steps.size() - 1 : 0; i < steps.size(); ++i) {
    if (steps[i].repeated > 0) seed.fail(formatted("step {} sends bytes twice", i));
    if (i >= kFirstWarmStep && 10 * steps[i].from_history < 8 * steps[i].sent) {
      seed.fail(formatted("the history serves only {} of {} bytes in step {}",
                          steps[i].from_history, steps[i].sent, i));
    }
  }
}

PerProcess<Times> run_on_plugin(Seed& seed, const Program& program,
                                const PerProcess<Leaving>& leaving) {
  PerProcess<Times> times;
  std::vector<StepBytes> steps(program.steps);
  const std::uint64_t late_before = read_statistics().at("peer_is_behind");
  Machine world{.seed = seed, .settings = program.machine};
  run_on(world, [&] {
    const PerProcess<PluginProcess> processes{
        PluginProcess(world, program.process),
        PluginProcess(world, program.process),
    };
    Channels channels;
    for (const int id : {0, 1}) {
      while (channels.at(id).size() < program.channels) {
        channels.at(id).push_back(
            make_plugin_channel(world, id, processes.at(id), processes.at(1 - id), steps));
      }
    }
    times = run_ranks(world, program, channels, leaving);
    if (processes[0].lost_pieces() + processes[1].lost_pieces() > 0 && !program.lossy_step)
      seed.fail("a piece is lost, although its receiver has lost no block");
  });
  if (steps.back().from_history > 0) seed.reach("program that uses the history");
  if (steps.back().repeated > 0) seed.reach("program that sends bytes twice");
  if (program.is_steady)
    check_gain(seed, program, steps, read_statistics().at("peer_is_behind") - late_before);
  return times;
}

Program with_hints(const Seed& seed, Program program) {
  for (Operation& operation : program.operations)
    operation.needs_peer = has_hints(seed) && operation.kind == Operation::Kind::collective;
  return program;
}

}  // namespace

double race(Seed& seed, const Program& program) {
  const PerProcess<Times> plain = run_on_sockets(seed, program);
  const PerProcess<Times> plugin =
      run_on_plugin(seed, with_hints(seed, program), leaving_times(program, plain));
  const Time few = few_round_trips(program.machine.link.path);
  return in_seconds(job_time(plugin) - few) / in_seconds(job_time(plain));
}

void run_with_wrong_hints(Seed& seed, Program program) {
  const Path& path = program.machine.link.path;
  const auto tolerated_s = [&](Time plain) {
    return kMaxSlowdown * in_seconds(plain) + in_seconds(few_round_trips(path));
  };
  const PerProcess<Times> plain = run_on_sockets(seed, program);
  double bound_s = tolerated_s(job_time(plain));
  for (Operation& operation : program.operations) {
    operation.needs_peer = seed.one_in(2);
    if (!operation.needs_peer || operation.kind == Operation::Kind::collective) continue;
    bound_s += transport::HintRule::kPatienceSeconds +
               in_seconds(transfer_time(path, operation.tensor.bytes));
  }
  const PerProcess<Times> plugin = run_on_plugin(seed, program, {});
  if (in_seconds(job_time(plugin)) > bound_s) seed.fail("wrong hints cost more than their waits");
  // Most broadcasts and sends start at the first rank.
  if (in_seconds(plugin[0].running + plugin[0].draining) >
      tolerated_s(plain[0].running + plain[0].draining))
    seed.reach("wrong hint that delays a root");
}

WarmTimes race_warm_steps(Seed& seed, const Program& program) {
  return {
      .plain = warm_time(run_on_sockets(seed, program)),
      .plugin = warm_time(run_on_plugin(seed, with_hints(seed, program), {})),
  };
}

}  // namespace gradwire::simulator
