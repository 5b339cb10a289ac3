#include "job.h"

#include <algorithm>

#include "base/formatted.h"
#include "polled_buffers.h"
#include "transport/connection/listening_receiver.h"
#include "transport/connection/sender.h"

namespace gradwire::simulator {
namespace {

using namespace std::chrono_literals;

/// This exceeds every delay of a scenario, and the connections' time-out.
constexpr Time kMaxIdleTime = 60s;
/// It allows for threads that lose their core, but not for any wait for the peer.
constexpr Time kMaxClosingTime = 200ms;
/// A receiver may read this much from each socket together with a header.
constexpr std::size_t kMaxReadAheadBytes = 8192;

struct Request {
  std::shared_ptr<const transport::Completion> completion;
  Buffer buffer;
};

/// One end of a flow.
struct End {
  std::unique_ptr<transport::Connection> connection;
  std::deque<Request> requests;
  std::size_t done = 0;
  std::optional<Time> next_post;
  bool is_connected = false, is_finished = false;
  bool has_left = false;  ///< It has failed, aborted or died, so the other end may fail too.
};

struct Link {
  const Flow* flow = nullptr;
  End sending, receiving;
  std::optional<transport::Endpoint> endpoint;
  bool was_reset = false;
};

struct Process {
  std::unique_ptr<PluginProcess> plugin;
  bool is_dead = false, must_abort = false;
  Time closing_time{};
  /// The number of lost pieces when a flow could first continue an incomplete history.
  std::optional<std::size_t> lost_before_takeover;
  std::mutex receivers_mutex;  ///< keeps a receiver alive while it is served in the background
};

/// The connections of one round. Each process drives its ends from one thread, as NCCL does.
class Communicator {
 public:
  Communicator(Machine& machine, const Scenario& scenario, const Round& round,
               PerProcess<Process>& processes)
      : machine_(&machine), scenario_(&scenario), round_(&round), processes_(&processes) {
    for (const Flow& flow : round.flows) links_.emplace_back().flow = &flow;
  }

  void run() {
    std::vector<const Scheduler::Thread*> threads;
    for (const int id : {0, 1}) {
      threads.push_back(&scheduler().start(id, [this, id] { drive(id); }));
      threads.push_back(&scheduler().start(id, [this, id] { serve_idle_receivers(id); }));
    }
    for (const Fault& fault : round_->faults) {
      while (completions_ < fault.completions && running_ > 0) scheduler().wait(this);
      if (fault.delay > 0ns) scheduler().sleep(fault.delay);
      if (running_ > 0) inject(fault);
    }
    for (const Scheduler::Thread* const thread : threads) scheduler().join(*thread);
  }

 private:
  Scheduler& scheduler() const { return machine_->scheduler; }
  Seed& seed() const { return machine_->seed; }
  Process& process(int id) const { return processes_->at(id); }
  static End& end_of(Link& link, int id) {
    return link.flow->sender == id ? link.sending : link.receiving;
  }

  void drive(int id) {
    Time last_change = scheduler().now();
    const auto is_finished = [&](Link& link) { return end_of(link, id).is_finished; };
    while (!std::ranges::all_of(links_, is_finished)) {
      const std::uint64_t before = machine_->network.changes() + steps_;
      for (Link& link : links_)
        if (!is_finished(link)) advance(link, id);
      check_waiting_receivers(id);
      const Time now = scheduler().now();
      if (machine_->network.changes() + steps_ != before) {
        last_change = now;
        continue;
      }
      if (now - last_completion_ > kMaxIdleTime) report_hang();
      machine_->network.await_change(now + std::clamp<Time>((now - last_change) / 2, 2ms, 1s));
    }
    if (round_->exiting_process == id) kill(id);
    for (Link& link : links_) close(end_of(link, id), id);
    check_waiting_receivers(id);
    check_remembered_link(id);
    --running_;
    scheduler().notify(this);
    scheduler().notify(&running_);
  }

  /// The plugin does this once per second.
  void serve_idle_receivers(int id) {
    while (running_ > 0) {
      scheduler().wait(&running_, scheduler().now() + 1s);
      const std::scoped_lock lock(process(id).receivers_mutex);
      for (Link& link : links_) {
        if (link.flow->sender == id || !link.receiving.is_connected) continue;
        dynamic_cast<transport::ListeningReceiver&>(*link.receiving.connection).serve_idle();
      }
    }
  }

  void advance(Link& link, int id) {
    End& end = end_of(link, id);
    if (process(id).is_dead || process(id).must_abort) {
      leave(end, id);
      return;
    }
    try {
      if (&end == &link.sending) advance_sender(link);
      if (&end == &link.receiving) advance_receiver(link);
    } catch (const Error& error) {
      check_failure(link, end, error);
      leave(end, id);
      return;
    }
    end.is_finished |= end.done == link.flow->messages.size();
    if (!end.is_finished || round_->exiting_process == id) return;
    if (&end == &link.sending) note_possible_takeover(link);
    close(end, id);
  }

  /// Once a sender closes, another flow of its process may continue its history, although the
  /// receiver has not stored all blocks yet. Pieces that refer to those blocks are then lost.
  void note_possible_takeover(const Link& closing) const {
    const auto may_take_over = [&](const Link& link) {
      return link.flow->sender == closing.flow->sender && !link.sending.is_finished;
    };
    if (closing.receiving.is_finished || std::ranges::none_of(links_, may_take_over)) return;
    Process& receiver = process(1 - closing.flow->sender);
    if (!receiver.lost_before_takeover)
      receiver.lost_before_takeover = receiver.plugin->lost_pieces();
  }

  void advance_sender(Link& link) {
    End& end = link.sending;
    const Flow& flow = *link.flow;
    if (!link.endpoint) {
      end.is_finished = link.receiving.has_left;
      return;
    }
    if (!end.connection)
      end.connection = std::make_unique<transport::Sender>(process(flow.sender).plugin->context(),
                                                           *link.endpoint);
    auto& sender = dynamic_cast<transport::Sender&>(*end.connection);
    if (!end.is_connected) end.is_connected = sender.connect();
    if (!end.is_connected) return;
    const std::size_t next = end.done + end.requests.size();
    const std::size_t limit =
        end.done < flow.buffered_end ? flow.buffered_end : flow.messages.size();
    const bool is_held_back =
        next == flow.tail_begin && link.receiving.done < next && !link.receiving.has_left;
    if (next < std::min(limit, end.done + flow.open_sends) && !is_held_back &&
        is_due(end, flow.messages[next].send_delay)) {
      const Message& message = flow.messages[next];
      Request& request = end.requests.emplace_back();
      request.buffer.resize(message.bytes->size());
      std::ranges::copy(*message.bytes, request.buffer.data());
      // These hints are random, so most of them are wrong.
      const bool needs_peer = has_hints(seed()) && seed().one_in(2);
      request.completion =
          sender.send(request.buffer, {.is_polled = message.is_polled, .needs_peer = needs_peer});
    }
    if (end.requests.empty() || !sender.progress(*end.requests.front().completion)) return;
    const transport::Tally& tally = end.requests.front().completion->tally;
    if (tally[transport::SentAs::reference] > 0) seed().reach("reference sent");
    if (end.requests.front().completion->repeated_bytes > 0) {
      const bool is_posted = link.receiving.done + link.receiving.requests.size() > end.done;
      seed().reach(is_posted ? "piece repeated for a waiting receiver"
                             : "piece repeated for a late receiver");
    }
    if (tally[transport::SentAs::delta] > 0) seed().reach("delta sent");
    if (end.done == 0 && tally[transport::SentAs::reference] + tally[transport::SentAs::delta] > 0)
      seed().reach("history of an earlier connection continued");
    if (end.done + 1 == flow.buffered_end) seed().reach("sends done before their receives");
    complete(end, flow.sender);
  }

  void advance_receiver(Link& link) {
    End& end = link.receiving;
    const Flow& flow = *link.flow;
    if (!end.connection) {
      auto made = std::make_unique<transport::ListeningReceiver>(
          process(1 - flow.sender).plugin->context(), transport::Address());
      link.endpoint = made->endpoint();
      end.connection = std::move(made);
    }
    auto& receiver = dynamic_cast<transport::ListeningReceiver&>(*end.connection);
    if (!end.is_connected) end.is_connected = receiver.accept();
    if (!end.is_connected) {
      end.is_finished = link.sending.has_left;  // NCCL's sockets do not notice that either.
      return;
    }
    const std::size_t next = end.done + end.requests.size();
    const bool is_held_back = next >= flow.buffered_begin &&
                              link.sending.done < flow.buffered_end &&
                              flow.buffered_begin < flow.buffered_end && !link.sending.has_left;
    if (next < std::min(flow.messages.size(), end.done + flow.open_receives) && !is_held_back &&
        is_due(end, flow.messages[next].receive_delay)) {
      Request& request = end.requests.emplace_back();
      request.buffer.resize(flow.messages[next].bytes->size());
      std::ranges::fill(request.buffer, PolledBuffers::kUnwritten);
      if (flow.messages[next].is_polled) polled_.add(request.buffer, *flow.messages[next].bytes);
      request.completion = receiver.receive(request.buffer);
    }
    if (end.requests.empty() || !receiver.progress(*end.requests.front().completion)) return;
    const Request& request = end.requests.front();
    const Bytes& expected = *flow.messages[end.done].bytes;
    if (request.completion->bytes != expected.size() ||
        !std::equal(expected.data(), expected.data() + expected.size(), request.buffer.data()))
      seed().fail(formatted("message {} has arrived with other bytes", end.done));
    if (process(flow.sender).is_dead) seed().reach("message received after its sender's death");
    if (end.done >= flow.tail_begin) check_read_ahead(link);
    complete(end, 1 - flow.sender);
  }

  bool is_due(End& end, Time delay) {
    if (!end.next_post) end.next_post = scheduler().now() + delay;
    if (scheduler().now() < *end.next_post) return false;
    end.next_post.reset();
    ++steps_;
    return true;
  }

  void complete(End& end, int id) {
    if (process(id).is_dead) return;
    polled_.remove(end.requests.front().buffer);
    std::ranges::fill(end.requests.front().buffer, 0xDD);  // NCCL reuses the buffer at once.
    end.requests.pop_front();
    ++end.done;
    ++steps_;
    ++completions_;
    last_completion_ = scheduler().now();
    if (machine_->pages.segments_in_use(id) > scenario_->processes.at(id).budget_segments)
      seed().fail("the history has exceeded its budget");
    scheduler().notify(this);
    if (seed().one_in(2)) scheduler().sleep(0ns);
  }

  void check_waiting_receivers(int id) const {
    // A worker counts down just after the owner can see that the last receive is done.
    const bool may_lag = scenario_->processes.at(id).options.threads > 1;
    const auto open = std::ranges::count_if(links_, [&](const Link& link) {
      return link.flow->sender != id && link.receiving.connection &&
             (may_lag || !link.receiving.requests.empty());
    });
    const int count = process(id).plugin->context()->waiting_receivers().count();
    if (count < 0 || count > open)
      seed().fail(formatted("{} receivers count as waiting, but {} have a receive", count, open));
  }

  /// The next connection counts its bytes from zero, and would measure nothing below an old count.
  void check_remembered_link(int id) const {
    const auto peer = process(id).plugin->context()->peers().recall(process(1 - id).plugin->name());
    if (!peer) return;
    seed().reach("link remembered");
    if (peer->link.latest().written_bytes + peer->link.unsampled_bytes() > 0)
      seed().fail("a remembered link keeps the byte count of a closed connection");
  }

  /// Messages without a receive must stay in the kernel, whose buffers hold the sender back.
  void check_read_ahead(const Link& link) const {
    const End& end = link.receiving;
    std::size_t early_bytes = 0;
    for (std::size_t i = end.done + end.requests.size(); i < link.sending.done; ++i)
      early_bytes += link.flow->messages[i].bytes->size();
    if (early_bytes == 0 || !link.endpoint) return;
    if (process(1 - link.flow->sender).plugin->lost_pieces() > 0)
      seed().reach("sender ahead after a lost piece");
    std::size_t allowed_bytes = 0;
    for (const std::size_t unread : machine_->network.unread_bytes(link.endpoint->address.port))
      allowed_bytes += unread + kMaxReadAheadBytes;
    if (early_bytes > allowed_bytes) seed().fail("a receiver reads ahead of its receives");
  }

  void check_failure(const Link& link, const End& end, const Error& error) const {
    if (end.has_left || link.was_reset) return;
    const bool is_sender = &end == &link.sending;
    if (!is_sender && link.sending.is_finished && end.done < link.sending.done)
      seed().fail(formatted("a send that was done is lost: {}", error.what()));
    if (!(is_sender ? link.receiving : link.sending).has_left)
      seed().fail(
          formatted("the {} has failed: {}", is_sender ? "sender" : "receiver", error.what()));
    seed().reach("peer's end reported as an error");
  }

  [[noreturn]] void report_hang() const {
    for (const Link& link : links_) {
      const Flow& flow = *link.flow;
      if (!link.sending.is_finished && link.sending.done >= flow.buffered_begin &&
          link.sending.done < flow.buffered_end)
        seed().fail("sends that NCCL's sockets would buffer are blocked");
    }
    seed().fail("a request waits for ever");
  }

  void leave(End& end, int id) {
    end.has_left = end.is_finished = true;
    close(end, id);
  }

  /// As NCCL does after an abort, this frees the buffers before it closes the connection.
  void close(End& end, int id) {
    if (!end.connection) return;
    const Time start = scheduler().now();
    const Time frozen = scheduler().frozen_until(id);
    {
      const std::scoped_lock lock(process(id).receivers_mutex);
      end.is_connected = false;
    }
    end.connection->pause_workers();
    for (Request& request : end.requests) {
      polled_.remove(request.buffer);
      std::ranges::fill(request.buffer, 0xDD);
    }
    end.connection.reset();
    const auto is_untouched = [](const Request& request) {
      return std::ranges::count(request.buffer, 0xDD) == std::ssize(request.buffer);
    };
    if (!std::ranges::all_of(end.requests, is_untouched)) seed().fail("a freed buffer was written");
    if (process(id).is_dead || scheduler().frozen_until(id) != frozen) return;
    process(id).closing_time += scheduler().now() - start;
    if (process(id).closing_time > kMaxClosingTime) seed().fail("closing waits for the peer");
  }

  /// The kernel closes the sockets. The threads then only free their memory.
  void kill(int id) {
    machine_->network.kill(id);
    process(id).is_dead = true;
    for (Link& link : links_) {
      End& end = end_of(link, id);
      end.has_left = end.done < link.flow->messages.size();
      end.is_finished = true;
    }
  }

  void inject(const Fault& fault) {
    using enum Fault::Kind;
    const int id = fault.process;
    Link& link = links_[seed().below(links_.size())];
    const int port = link.endpoint ? link.endpoint->address.port : -1;
    switch (fault.kind) {
      case lost_pages:
        if (machine_->pages.lose_some(id)) seed().reach("pages lost");
        break;
      case memory_shortage:
        process(id).plugin->run_short_of_memory(fault.duration);
        break;
      case freeze:
        scheduler().freeze(id, fault.duration);
        break;
      case control_reset:
        if (machine_->network.reset_one(port, true)) seed().reach("control socket reset");
        break;
      case data_reset:
        link.was_reset = machine_->network.reset_one(port, false);
        if (link.was_reset) seed().reach("data socket reset");
        break;
      case death:
        kill(1 - id);
        break;
      case abort_with_frozen_peer:
        scheduler().freeze(id, 5s);
        process(1 - id).must_abort = true;
        seed().reach("abort with a frozen peer");
        break;
    }
  }

  Machine* machine_;
  const Scenario* scenario_;
  const Round* round_;
  PerProcess<Process>* processes_;
  std::deque<Link> links_;
  PolledBuffers polled_{*machine_};
  int running_ = 2;
  std::size_t completions_ = 0;
  std::uint64_t steps_ = 0;  ///< counts the requests that were posted or completed
  Time last_completion_ = scheduler().now();
};

/// Whether anything in the scenario can make a receiver lose a block that it was told to store.
bool may_lose_blocks(const Scenario& scenario) {
  const auto is_limited = [](const ProcessSettings& settings) {
    return settings.budget_segments < kAmpleSegments || settings.lifetime < 300s;
  };
  const auto is_harmful = [](const Fault& fault) {
    return fault.kind != Fault::Kind::freeze && fault.kind != Fault::Kind::control_reset;
  };
  const auto has_harm = [&](const Round& round) {
    return std::ranges::any_of(round.faults, is_harmful);
  };
  return std::ranges::any_of(scenario.processes, is_limited) ||
         std::ranges::any_of(scenario.rounds, has_harm);
}

}  // namespace

void run_job(Seed& seed, const Scenario& scenario) {
  Machine world{.seed = seed, .settings = scenario.machine};
  run_on(world, [&] {
    PerProcess<Process> processes;
    for (const int id : {0, 1})
      processes.at(id).plugin = std::make_unique<PluginProcess>(world, scenario.processes.at(id));
    for (const Round& round : scenario.rounds) {
      if (std::ranges::any_of(processes, &Process::is_dead)) break;
      for (Process& process : processes) {
        process.must_abort = false;
        process.closing_time = {};
      }
      Communicator(world, scenario, round, processes).run();
    }
    for (const Process& process : processes) {
      const std::size_t lost = process.lost_before_takeover.value_or(process.plugin->lost_pieces());
      if (lost > 0 && !may_lose_blocks(scenario))
        seed.fail("a piece is lost, although its receiver has lost no block");
    }
  });
}

}  // namespace gradwire::simulator
