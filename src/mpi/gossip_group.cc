// Only neighbors exchange messages, except that a rank that fails sends the cause to all.
#include <algorithm>

#include "base/fail.h"
#include "mpi/collectives/multiplexed.h"
#include "mpi/control/channel.h"
#include "mpi/control/comparison.h"
#include "training/host/host_memory.h"

namespace gradwire::mpi {
namespace {

/// A round has no vote, so that a rank waits for its neighbors alone.
class GossipRound final : public Task {
 public:
  GossipRound(Gossip& gossip, std::span<float> values)
      : gossip_(&gossip), values_(values), neighbors_(gossip.neighbors()) {}

 private:
  std::string_view name() const override { return "gossip"; }

  std::string awaited() const override {
    std::vector<unsigned> silent = neighbors_;
    std::erase_if(silent, [&](unsigned peer) { return !context_->exchanges.expects(peer); });
    return formatted("rank {}", joined(silent.empty() ? neighbors_ : silent, ", "));
  }

  Progress progress(ChannelState& state) override {
    context_ = &state.context;
    try {
      if (!failure_ && exchange()) return round_->is_done() ? Progress::over : Progress::some;
    } catch (const Broken&) {
      throw;
    } catch (...) {
      const Error error = current_error();
      FailureReport::abandon(*context_, error.kind(), error.what());
      return fail_with(
          {error.kind(), formatted("rank {}: {}", context_->communicator->rank(), error.what())});
    }
    if (!failure_) failure_ = context_->streams.look_at_any(Tag::abandoned);
    const auto error =
        failure_ ? FailureReport::read_abandonment(*context_, *failure_) : std::nullopt;
    return error ? fail_with(*error) : Progress::none;
  }

  Progress fail_with(const Error& error) {
    context_->exchanges.reset();
    set_error(Error(error.kind(), formatted("gossip: {}", error.what())));
    return Progress::over;
  }

  bool exchange() {
    if (!round_) {
      training::host::check_on_host("values", values_.data());
      context_->exchanges.forbid_forwarding();
      round_ = std::make_unique<Multiplexed>(*context_, [this] {
        std::vector<std::unique_ptr<Exchange>> made;
        made.push_back(gossip_->round(values_));
        return made;
      });
    }
    bool moved = round_->progress();
    moved |= context_->exchanges.progress(counters());
    for (const unsigned peer : neighbors_) {
      const std::optional<Arrived> arrived = context_->streams.look(peer);
      if (arrived && arrived->tag == Tag::data) {
        context_->exchanges.receive(*arrived);
        moved = true;
      } else if (arrived && arrived->tag == Tag::farewell && context_->exchanges.expects(peer) &&
                 !context_->streams.is_receiving(peer)) {
        fail(ErrorKind::transport, "its neighbor {} has finished without making this round", peer);
      }
    }
    return moved;
  }

  Gossip* gossip_;
  std::span<float> values_;
  std::vector<unsigned> neighbors_;
  Context* context_ = nullptr;
  std::unique_ptr<Collective> round_;
  std::optional<Arrived> failure_;
};

}  // namespace

/// Tells the neighbors that no round follows, and drops their messages until they say the same.
/// After a failure, messages may be left on any rank, so the channel is then never freed.
class GossipFarewell final : public Task {
 public:
  explicit GossipFarewell(std::vector<unsigned> neighbors) : staying_(std::move(neighbors)) {}
  void give_up(const Error& error) { set_error(error); }

 private:
  std::string_view name() const override { return "gossip"; }
  std::string awaited() const override { return "its neighbors to finish"; }

  Progress progress(ChannelState& state) override {
    Streams& streams = state.context.streams;
    if (streams.look_at_any(Tag::abandoned)) give_up({ErrorKind::transport, "a rank has failed"});
    if (error()) return Progress::over;
    if (!std::exchange(has_told_, true))
      for (const unsigned peer : staying_) streams.send_text(peer, Tag::farewell, "");
    std::erase_if(staying_, [&](unsigned peer) {
      const std::optional<Arrived> arrived = streams.look(peer);
      return arrived && arrived->tag != Tag::abandoned && streams.discard(*arrived) &&
             arrived->tag == Tag::farewell;
    });
    return streams.is_quiet() && staying_.empty() ? Progress::over : Progress::none;
  }

  std::vector<unsigned> staying_;
  bool has_told_ = false;
};

class GossipGroup::State {
 public:
  State(MPI_Comm comm, std::string_view spec, const std::vector<LossyTensor>& tensors,
        const std::optional<Graph>& graph)
      : channel_(Channel::open(comm)) {
    const Communicator& communicator = channel_->communicator();
    Comparison comparison("gossip", [&] {
      gossip_ =
          std::make_unique<Gossip>(spec, tensors, communicator.rank(), communicator.world(), graph);
      return gossip_->agreement();
    });
    channel_->run(comparison);
    auto farewell = std::make_unique<GossipFarewell>(gossip_->neighbors());
    farewell_ = farewell.get();
    channel_->set_farewell(std::move(farewell));
  }

  ExchangeStats round(std::span<float> values) {
    if (const std::optional<Error>& error = farewell_->error()) throw Error(*error);
    GossipRound round(*gossip_, values);
    try {
      channel_->run(round);
    } catch (const Error& error) {
      farewell_->give_up(error);
      throw;
    }
    return static_cast<const ExchangeStats&>(round.stats());
  }

  Gossip& gossip() { return *gossip_; }

 private:
  std::shared_ptr<Channel> channel_;
  std::unique_ptr<Gossip> gossip_;
  GossipFarewell* farewell_ = nullptr;  ///< The channel owns it.
};

GossipGroup::GossipGroup(MPI_Comm comm, std::string_view spec,
                         const std::vector<LossyTensor>& tensors, const std::optional<Graph>& graph)
    : state_(std::make_unique<State>(comm, spec, tensors, graph)) {}

GossipGroup::~GossipGroup() = default;

ExchangeStats GossipGroup::round(std::span<float> values) { return state_->round(values); }
Gossip& GossipGroup::state() noexcept { return state_->gossip(); }

}  // namespace gradwire::mpi
