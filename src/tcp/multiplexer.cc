// The loop between a Multiplexer, which codes, and a Mesh, whose thread moves the bytes meanwhile.
#include <deque>
#include <map>

#include "base/fail.h"
#include "tcp/group.h"

namespace gradwire {

using transport::Clock;

class TcpMultiplexer::State {
 public:
  State(std::shared_ptr<TcpGroup::State> group, unsigned channel, MultiplexerOptions options)
      : group_(std::move(group)),
        channel_(channel),
        has_spare_cores_(options.threads > 1),
        multiplexer_(group_->rank, group_->world, completed(std::move(options))) {}

  bool is_in_forked_child() const noexcept { return ::getpid() != group_->process; }
  std::uint32_t start(Exchange& exchange) { return multiplexer_.start(exchange); }

  TcpProgress advance(bool until_ready) {
    TcpProgress result;
    while (true) {
      // An event after this line ends the wait below, so none is missed.
      const std::uint64_t seen = mesh().events(channel_);
      bool has_moved = collect_sends();
      has_moved |= collect_arrivals();
      has_moved |= multiplexer_.progress();
      has_moved |= send_segments();
      if (has_moved) group_->last_progress = Clock::now();
      while (const auto ticket = multiplexer_.next_finished()) result.finished.push_back(*ticket);
      if (!result.finished.empty() || is_interrupted_.exchange(false)) return result;
      if (has_moved) continue;

      result.lost = lost_connection();
      result.is_ready = until_ready && multiplexer_.has_room();
      if (!result.lost.empty() || result.is_ready) return result;
      const Clock::time_point began = Clock::now();
      mesh().await_event(channel_, seen, began + std::chrono::hours(1));
      result.waited_s += std::chrono::duration<double>(Clock::now() - began).count();
    }
  }

  void interrupt() {
    is_interrupted_ = true;
    if (!is_in_forked_child()) mesh().notify(channel_);
  }

  void set_inspector(std::function<void(const Segment&)> inspector) {
    inspector_ = std::move(inspector);
  }

 private:
  /// Waking another thread takes longer than writing a smaller segment.
  static constexpr std::size_t kMinHandedOverBytes = std::size_t{64} << 10U;

  transport::Mesh& mesh() const noexcept { return group_->mesh; }

  MultiplexerOptions completed(MultiplexerOptions options) const {
    options.job_ranks = group_->job_ranks;
    return options;
  }

  /// Without a spare core this thread writes too, while the bytes are still in its cache.
  bool send_segments() {
    bool has_sent = false;
    while (std::optional<Segment> segment = multiplexer_.next_send()) {
      const bool writes_now = !has_spare_cores_ || segment->bytes.size() < kMinHandedOverBytes;
      if (channel_ == 0) mesh().announce_traffic();
      sends_[segment->peer].push_back(mesh().send(channel_, segment->peer, segment->bytes,
                                                  std::move(segment->owner), writes_now));
      has_sent = true;
    }
    return has_sent;
  }

  bool collect_sends() {
    bool has_completed = false;
    for (auto& [peer, open] : sends_) {
      for (; !open.empty() && open.front()->is_done; open.pop_front()) {
        multiplexer_.sent(peer);
        has_completed = true;
      }
    }
    return has_completed;
  }

  bool collect_arrivals() {
    bool has_arrived = false;
    for (const unsigned peer : multiplexer_.expected())
      while (multiplexer_.expects(peer) && deliver_from(peer)) has_arrived = true;
    return has_arrived;
  }

  bool deliver_from(unsigned peer) {
    std::optional<transport::Arrival> arrival = mesh().take(channel_, peer);
    if (!arrival) return false;
    Segment segment{.peer = peer, .bytes = arrival->bytes, .owner = std::move(arrival->buffer)};
    if (inspector_) inspector_(segment);
    multiplexer_.deliver(std::move(segment));
    return true;
  }

  /// A message may have been completed just before its connection failed. That has raised an event.
  std::string lost_connection() {
    for (const unsigned peer : multiplexer_.expected()) {
      const std::optional<Error> failure = mesh().receive_failure(channel_, peer);
      if (failure && deliver_from(peer)) {
        mesh().notify(channel_);
        return "";
      }
      if (failure) return loss_or_throw(peer, *failure);
    }
    for (const auto& [peer, open] : sends_) {
      const auto failure = open.empty() ? std::nullopt : mesh().send_failure(channel_, peer);
      if (failure && !open.front()->is_done) return loss_or_throw(peer, *failure);
    }
    return "";
  }

  /// Damage and a lack of resources are this rank's to report. Otherwise the peer may know more.
  std::string loss_or_throw(unsigned peer, const Error& failure) const {
    std::string text = describe_loss(group_->job_ranks, peer, failure);
    if (failure.kind() == ErrorKind::transport) return text;
    const bool is_damage = failure.kind() == ErrorKind::corrupt;
    throw Error(is_damage ? ErrorKind::corrupt : ErrorKind::transport, text);
  }

  std::shared_ptr<TcpGroup::State> group_;
  unsigned channel_;
  bool has_spare_cores_;
  Multiplexer multiplexer_;
  /// By peer: the sends that the multiplexer has not been told of, oldest first.
  std::map<unsigned, std::deque<std::shared_ptr<const transport::Completion>>> sends_;
  std::atomic<bool> is_interrupted_ = false;
  std::function<void(const Segment&)> inspector_;
};

TcpMultiplexer::TcpMultiplexer(const TcpGroup& group, unsigned channel,
                               MultiplexerOptions options) {
  if (channel >= transport::Mesh::kChannels)
    fail(ErrorKind::invalid_argument, "channel: {} given, 0 or 1 allowed", channel);
  state_ = std::make_unique<State>(group.state_, channel, std::move(options));
}

// A forked child would wait for ever for the coding threads, which it does not have.
TcpMultiplexer::~TcpMultiplexer() {
  if (state_->is_in_forked_child()) std::ignore = state_.release();
}

std::uint32_t TcpMultiplexer::start(Exchange& exchange) { return state_->start(exchange); }
TcpProgress TcpMultiplexer::advance(bool until_ready) { return state_->advance(until_ready); }
void TcpMultiplexer::interrupt() { state_->interrupt(); }

void TcpMultiplexer::set_inspector(std::function<void(const Segment&)> inspector) {
  state_->set_inspector(std::move(inspector));
}

}  // namespace gradwire
