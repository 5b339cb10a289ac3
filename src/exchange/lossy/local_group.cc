#include "exchange/lossy/local_group.h"

#include "exchange/lossy/among_nodes.h"
#include "exchange/protocol/rounds.h"
#include "exchange/protocol/stats.h"

namespace gradwire::exchange {
namespace {

using lossy::JointTopK;

constexpr AdditionRule node_sum(DType dtype) {
  return {.dtype = dtype, .order = SumOrder::node, .mean = false};
}

RouteTable local_routes(std::span<const BucketMember> members, const Topology& topology,
                        unsigned rank) {
  constexpr std::uint64_t kPieceElements = 131072;
  const std::vector<unsigned>& ranks = topology.members(topology.node_of(rank));
  std::vector<RoutedShard> shards;
  for (const BucketMember& member : members) {
    auto shard = std::ranges::find(shards, member.lane, &RoutedShard::lane);
    if (shard == shards.end()) {
      Sum sum = sum_of_node(topology, ranks[member.lane]);
      sum.is_total = true;
      shard = shards.insert(shard, {.pieces = {}, .route = {std::move(sum)}, .lane = member.lane});
    }
    const LossyPart& part = member.part;
    const Shard pieces = cut_range({{.shape = {part.n}}}, part.first, part.first,
                                   part.first + part.n, kPieceElements);
    shard->pieces.insert(shard->pieces.end(), pieces.begin(), pieces.end());
  }
  return {shards, rank, ranks};
}

RouteTable shard_routes(std::uint64_t elements, const Topology& topology, unsigned rank) {
  std::vector<BucketMember> shards;
  shards.reserve(topology.world());
  for (unsigned owner = 0; owner < topology.world(); ++owner)
    shards.push_back(
        {.part = {.first = owner * elements, .n = elements}, .lane = topology.local_rank(owner)});
  return local_routes(shards, topology, rank);
}

/// One message to and from each of some ranks of the same node.
class NodeMessages final : public PieceHandler {
 public:
  using Write = std::function<Bytes(unsigned peer)>;
  using Read = std::function<void(unsigned peer, ByteReader& in)>;

  NodeMessages(std::size_t bound, Write write, Read read)
      : bound_(bound), write_(std::move(write)), read_(std::move(read)) {}

  std::size_t pieces_to(unsigned /*peer*/) const override { return 1; }
  std::size_t pieces_from(unsigned /*peer*/) const override { return 1; }
  std::size_t bound_from(unsigned /*peer*/, std::size_t /*piece*/) const override { return bound_; }
  bool is_uncoded(unsigned /*peer*/) const override { return true; }
  Bytes encode(unsigned peer, std::size_t /*piece*/) override { return write_(peer); }
  void take(unsigned peer, std::size_t /*piece*/, ByteSpan payload) override {
    ByteReader in(payload);
    read_(peer, in);
    in.expect_end("message");
  }

 private:
  std::size_t bound_;
  Write write_;
  Read read_;
};

}  // namespace

MeanRange shard_range(const BucketMember& member, std::uint64_t shard_elements, unsigned rank) {
  const std::uint64_t begin = shard_elements * rank;
  const std::uint64_t end = shard_elements == 0 ? UINT64_MAX : begin + shard_elements;
  const std::uint64_t first = std::clamp(begin, member.offset, member.offset + member.part.n);
  const std::uint64_t last = std::clamp(end, first, member.offset + member.part.n);
  return {
      .buffer = member.part.buffer,
      .first = first - member.offset,
      .last = last - member.offset,
      .offset = first - begin,
  };
}

void weigh_for_node(DType dtype, std::span<std::uint8_t> data, const Topology& topology) {
  multiply(dtype, data, static_cast<double>(topology.count()) / topology.world());
}

class LocalGroupBucket::Stages final : public Rounds {
 public:
  Stages(LocalGroupBucket& owner, Step step, const LossyCall& call, const ExchangeFactory& method)
      : owner_(&owner), step_(std::move(step)), work_{call, counters()}, method_(&method) {
    for (const BucketMember& member : owner.members_) {
      if (!member.is_slice) continue;
      slices_ = std::max<std::size_t>(slices_, member.lane + 1);
      if (member.lane == lane() && member.part.coder->pipeline().keep &&
          !call.is_exact(member.part))
        joint_parts_.push_back(member.part);
    }
    start();
  }

  std::optional<ExchangeStep> next() override {
    fail(ErrorKind::invalid_argument, "next: a bucket with a local group needs a Multiplexer");
  }

  /// No message is relayed. A multiplexer would do that by its own nodes, which may not be the
  /// group's, through ranks that take no part in the turn.
  std::vector<OutgoingTurn> produce(const SendContext& context, int threads) override {
    std::vector<OutgoingTurn> turns = Rounds::produce(context, threads);
    for (OutgoingTurn& turn : turns) turn.reach = Reach::some;
    return turns;
  }

 private:
  static constexpr std::size_t kSums = 0, kSelection = 1;
  static constexpr std::size_t kNodes = kSelection + JointTopK::kRounds, kResults = kNodes + 1;

  const Topology& topology() const { return owner_->bucket_.topology; }
  const std::vector<unsigned>& node() const {
    return topology().members(topology().node_of(owner_->rank_));
  }
  unsigned lane() const { return topology().local_rank(owner_->rank_); }

  void prepare(std::size_t round) override {
    if (round == kSums) {
      weigh_for_node(work_.dtype, step_.data, topology());
    } else if (round <= kNodes && !joint_parts_.empty()) {
      advance_selection(round);
    }
  }

  void advance_selection(std::size_t round) {
    if (round == kSelection) work_.add_gradients();
    const Timer timer(work_.stats.encode_s);
    joints_.resize(joint_parts_.size());
    messages_.resize(joint_parts_.size() * slices_);
    std::vector<std::uint64_t> sizes(joint_parts_.size());
    std::ranges::transform(joint_parts_, sizes.begin(), &LossyPart::n);
    work_.for_each(sizes, [&](std::size_t i, const LossyWork& work) {
      lossy::TensorCoder& coder = *joint_parts_[i].coder;
      const std::span<JointTopK::Message> all = std::span(messages_).subspan(i * slices_, slices_);
      std::unique_ptr<JointTopK>& joint = joints_[i];
      if (round == kSelection) {
        joint = std::make_unique<JointTopK>(coder.begin_joint_selection(work.step));
      } else {
        joint->take(all, lane(), work.memory.select);
      }
      if (round < kNodes) {
        all[lane()] = joint->message();
      } else {
        coder.end_joint_selection(joint->take_selection(work.memory.select));
        joint.reset();
      }
    });
  }

  std::unique_ptr<Exchange> make(std::size_t round) override {
    if (round > kResults) return nullptr;
    if (round == kNodes && !work_.tensors.empty()) {
      inner_ = (*method_)(work_);
      return among_nodes(*inner_, topology(), owner_->rank_);
    }
    const bool is_last = round == kResults;
    if (node().size() > 1) {
      if (round >= kSelection && round < kNodes && !joint_parts_.empty()) return share_histograms();
      if (is_last && !step_.shards.empty()) return hand_out_shards();
      if (!step_.data.empty() && (round == kSums || (is_last && !owner_->members_.empty())))
        return start_routed(owner_->bucket_, owner_->table_,
                            is_last ? RoutedPhases::results : RoutedPhases::sums, shape(),
                            step_.data, {});
    }
    return std::make_unique<Flows>();
  }

  void finish() override {
    if (inner_) counters().groups = inner_->stats().groups;
  }

  FlowShape shape() const {
    return {
        .place = work_.place,
        .rank = owner_->rank_,
        .world = topology().world(),
        .roles = owner_->roles_,
    };
  }

  /// A round among the first `ranks` of this node.
  std::unique_ptr<Exchange> start_messages(std::size_t ranks, NodeMessages messages) {
    links_.to.assign(node().begin(), node().begin() + static_cast<std::ptrdiff_t>(ranks));
    std::erase(links_.to, owner_->rank_);
    links_.from = links_.to;
    FlowShape among = shape();
    among.place.phase = kToOwners;
    among.links = {&links_, 1};
    auto flows = std::make_unique<Flows>();
    flows->add(among, std::make_unique<NodeMessages>(std::move(messages)),
               &ExchangeStats::to_owners);
    return flows;
  }

  std::unique_ptr<Exchange> share_histograms() {
    constexpr std::size_t kSize = sizeof(JointTopK::Message);
    const auto write = [this](unsigned /*peer*/) {
      Bytes bytes;
      for (std::size_t i = lane(); i < messages_.size(); i += slices_)
        ByteWriter(bytes).bytes(bytes_of(std::span(&messages_[i], 1)));
      return bytes;
    };
    const auto read = [this](unsigned peer, ByteReader& in) {
      for (std::size_t i = topology().local_rank(peer); i < messages_.size(); i += slices_)
        messages_[i] = load<JointTopK::Message>(in.bytes("histograms", kSize).data());
    };
    return start_messages(slices_, {joint_parts_.size() * kSize, write, read});
  }

  /// Calls `use(range)` for what a lane has of a rank's shards.
  template <typename Use>
  void for_each_range(unsigned from_lane, unsigned rank, const Use& use) const {
    for (const BucketMember& member : owner_->members_) {
      const MeanRange range = shard_range(member, step_.shards[member.tensor], rank);
      if (member.lane == from_lane && range.first < range.last) use(range);
    }
  }

  std::unique_ptr<Exchange> hand_out_shards() {
    std::size_t bound = 0;
    for (const BucketMember& member : owner_->members_) bound += member.part.buffer->range_bound();
    const auto write = [this](unsigned peer) {
      Bytes bytes;
      for_each_range(lane(), peer, [&](const MeanRange& range) {
        range.buffer->write_range(range.first, range.last, bytes);
      });
      return bytes;
    };
    const auto read = [this](unsigned peer, ByteReader& in) {
      for_each_range(topology().local_rank(peer), owner_->rank_, [&](const MeanRange& range) {
        range.buffer->read_range(range.first, range.last, in);
      });
    };
    return start_messages(node().size(), {bound, write, read});
  }

  LocalGroupBucket* owner_;
  Step step_;
  LossyWork work_;
  const ExchangeFactory* method_;
  std::unique_ptr<Exchange> inner_;
  TurnLinks links_;

  std::size_t slices_ = 0;
  std::vector<LossyPart> joint_parts_;  ///< this rank's slices that select a share of their tensor
  std::vector<std::unique_ptr<JointTopK>> joints_;
  std::vector<JointTopK::Message> messages_;  ///< by tensor and then by slice
};

LocalGroupBucket::LocalGroupBucket(std::span<const BucketMember> members, DType dtype,
                                   const Topology& topology, unsigned rank)
    : members_(members),
      rank_(rank),
      roles_({}, topology.world()),
      bucket_(node_sum(dtype), ExchangeOptions(), topology),
      table_(local_routes(members, topology, rank)) {}

LocalGroupBucket::LocalGroupBucket(std::uint64_t elements, DType dtype, const Topology& topology,
                                   unsigned rank)
    : rank_(rank),
      roles_({}, topology.world()),
      bucket_(node_sum(dtype), ExchangeOptions(), topology),
      table_(shard_routes(elements, topology, rank)) {}

std::unique_ptr<Exchange> LocalGroupBucket::start(Step step, const LossyCall& call,
                                                  const ExchangeFactory& among_nodes) {
  return std::make_unique<Stages>(*this, std::move(step), call, among_nodes);
}

}  // namespace gradwire::exchange
