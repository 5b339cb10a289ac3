// Only neighbors exchange messages, except that a rank that fails sends the cause to all.
#include <algorithm>

#include <fmt/format.h>

#include "base/fail.h"
#include "mpi/channel.h"

namespace gradwire::mpi {

class GossipGroup::State {
 public:
  explicit State(MPI_Comm comm)
      : channel_(Channel::duplicate(comm)),
        group_(channel_->group()),
        streams_(group_.comm, group_.rank, group_.world),
        multiplexer_(&plans_.multiplexer(group_)) {}

  /// Throws the same error on all ranks.
  void join(std::string_view spec, const std::vector<LossyTensor>& tensors,
            const std::optional<Graph>& graph) {
    identities_ = channel_->meet(make_call("gossip", [&] {
      gossip_ = std::make_unique<Gossip>(spec, tensors, group_.rank, group_.world, graph);
      neighbors_ = gossip_->neighbors();
      return gossip_->agreement();
    }));
  }

  ExchangeStats round(std::span<float> values) {
    try {
      if (!error_) run(values);
    } catch (const std::exception& error) {
      const Ending ending = ending_of(error);
      note(group_.rank, ending);
      streams_.send_to_all(Tag::end, ending.text());
    }
    if (error_) throw Error(*error_);
    return exchange_->stats();
  }

  Gossip& gossip() { return *gossip_; }

  /// MPI cannot cancel sends, so their buffers and communicator are never freed.
  static void abandon(std::unique_ptr<State> state) { state.release()->gossip_.reset(); }

  /// A neighbor may already have begun a round that this rank never makes.
  bool may_have_transfers() const {
    return error_ || std::ranges::any_of(
                         neighbors_, [&](unsigned peer) { return streams_.is_receiving(peer); });
  }

 private:
  using Clock = std::chrono::steady_clock;

  static Ending ending_of(const std::exception& error) {
    const auto* ours = dynamic_cast<const Error*>(&error);
    const ErrorKind kind = ours != nullptr ? ours->kind() : ErrorKind::limit;  // else memory
    return {.cause = Ending::Cause::own, .kind = kind, .what = error.what()};
  }

  void note(unsigned rank, const Ending& ending) {
    error_.emplace(ending.kind, formatted("gossip: rank {}: {}", rank, ending.what));
  }

  /// `is_done` sets `moved_` to extend the deadline.
  void wait_until(const std::function<bool()>& is_done,
                  const std::function<std::string()>& awaited) {
    auto last_progress = Clock::now();
    for (unsigned idle_rounds = 0; !is_done();) {
      if (std::exchange(moved_, false)) {
        idle_rounds = 0;
        last_progress = Clock::now();
      } else if (Clock::now() - last_progress > timeout()) {
        fail(ErrorKind::transport, "no answer from {} for {:g} s (see gradwire::mpi::set_timeout)",
             awaited(), timeout().count());
      } else if (!channel_->advance_others()) {
        back_off(++idle_rounds);
      }
    }
  }

  std::string receive_text(const Arrived& arrived) {
    std::optional<std::string> text;
    const auto has_come = [&] {
      text = streams_.receive_text(arrived);
      return text.has_value();
    };
    wait_until(has_come, [&] { return formatted("rank {}", arrived.peer); });
    return text.value_or("");
  }

  void run(std::span<float> values) {
    exchange_ = gossip_->round(values);
    multiplexer_->start(*exchange_);
    const auto is_over = [&] {
      moved_ = advance();
      return multiplexer_->next_finished() || hears_failure();
    };
    wait_until(is_over, [&] {
      std::vector<unsigned> silent = neighbors_;
      if (!exchange_->done())
        std::erase_if(silent, [&](unsigned peer) { return !multiplexer_->expects(peer); });
      return formatted("rank {}", joined(silent, ", "));
    });
  }

  bool hears_failure() {
    const std::optional<Arrived> arrived = streams_.look_at_any(Tag::end);
    if (arrived) note(arrived->peer, Ending::parse(receive_text(*arrived)));
    return arrived.has_value();
  }

  bool advance() {
    bool moved = false;
    for (const unsigned peer : neighbors_) {
      if (const auto arrived = streams_.look(peer); arrived && arrived->tag == Tag::data)
        streams_.receive(multiplexer_->post_receive(peer, arrived->bytes), *arrived);
      for (; streams_.take_sent(peer); moved = true) multiplexer_->sent(peer);
      for (; streams_.take_received(peer); moved = true) multiplexer_->received(peer);
    }
    moved = multiplexer_->progress() || moved;
    if (const auto& error = exchange_->error()) throw Error(*error);
    while (auto segment = multiplexer_->next_send()) {
      const bool in_fragments = group_.sends_fragments_to(identities_[segment->peer]);
      streams_.send(std::move(*segment), in_fragments);
    }
    return moved;
  }

  std::shared_ptr<Channel> channel_;  ///< owns the private communicator
  Group group_;
  Plans plans_;
  Streams streams_;
  Multiplexer* multiplexer_;
  std::vector<NodeIdentity> identities_;  ///< by rank
  std::unique_ptr<Gossip> gossip_;
  std::vector<unsigned> neighbors_;
  std::unique_ptr<Exchange> exchange_;
  std::optional<Error> error_;
  bool moved_ = false;
};

GossipGroup::GossipGroup(MPI_Comm comm, std::string_view spec,
                         const std::vector<LossyTensor>& tensors, const std::optional<Graph>& graph)
    : state_(std::make_unique<State>(comm)) {
  state_->join(spec, tensors, graph);
}

GossipGroup::~GossipGroup() {
  if (state_->may_have_transfers()) State::abandon(std::move(state_));
}

ExchangeStats GossipGroup::round(std::span<float> values) { return state_->round(values); }
Gossip& GossipGroup::state() noexcept { return state_->gossip(); }

}  // namespace gradwire::mpi
