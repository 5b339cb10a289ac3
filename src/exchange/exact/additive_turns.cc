#include "exchange/exact/additive_turns.h"

#include <algorithm>

#include "exchange/exact/reduction.h"

namespace gradwire::exchange {

class AdditiveTurns::Handler final : public TurnHandler {
 public:
  Handler(AdditiveTurns& owner, Phase phase)
      : owner_(&owner), phase_(phase), piece_bytes_(owner.bucket_.piece_elements * owner.width_) {}

  std::size_t turns() const { return std::max<std::size_t>(pieces(shard(0)), 1); }
  std::size_t pieces_to(unsigned peer) const override { return pieces(outgoing(peer)); }
  std::size_t pieces_from(unsigned peer) const override { return pieces(incoming(peer)); }
  std::size_t bound_from(unsigned peer, std::size_t k) const override {
    return piece(incoming(peer), k).size();
  }
  bool broadcasts() const override { return phase_ != Phase::to_owners; }

  std::size_t write(unsigned peer, std::size_t k, PayloadWriter& out) override {
    const ByteSpan values = piece(outgoing(peer), k);
    (owner_->counters().*way()).original +=
        values.size() * (broadcasts() ? owner_->bucket_.world - 1 : 1);
    return out.copy(values);
  }

  void read(std::size_t k, std::span<const Payload> payloads) override {
    for (const Payload& payload : payloads) {
      const Span values = piece(incoming(payload.peer), k);
      if (payload.bytes.size() != values.size()) {
        fail_from(payload.peer, ErrorKind::corrupt, "{} bytes received, {} expected",
                  payload.bytes.size(), values.size());
      }
      if (phase_ == Phase::from_owners) {
        std::copy_n(payload.bytes.data(), payload.bytes.size(), values.begin());
      } else {
        combine(owner_->bucket_.reduction, values, payload.bytes);
      }
    }
  }

  WayBytes ExchangeStats::* way() const {
    return phase_ == Phase::from_owners ? &ExchangeStats::from_owners : &ExchangeStats::to_owners;
  }

 private:
  using Span = std::span<std::uint8_t>;

  static Span slice(Span whole, std::size_t index, std::size_t bytes) {
    const Span rest = whole.subspan(std::min(whole.size(), index * bytes));
    return rest.first(std::min(rest.size(), bytes));
  }
  Span shard(unsigned rank) const {
    if (phase_ == Phase::closing) return {};
    if (phase_ == Phase::to_all) return owner_->data_;
    const AdditiveBucket& bucket = owner_->bucket_;
    const std::size_t elements = (bucket.elements + bucket.world - 1) / bucket.world;
    return slice(owner_->data_, rank, elements * owner_->width_);
  }
  Span outgoing(unsigned peer) const { return shard(broadcasts() ? owner_->bucket_.rank : peer); }
  Span incoming(unsigned peer) const { return shard(broadcasts() ? peer : owner_->bucket_.rank); }
  Span piece(Span whole, std::size_t k) const { return slice(whole, k, piece_bytes_); }
  std::size_t pieces(Span whole) const { return (whole.size() + piece_bytes_ - 1) / piece_bytes_; }

  AdditiveTurns* owner_;
  Phase phase_;
  std::size_t piece_bytes_;
};

AdditiveTurns::AdditiveTurns(const AdditiveBucket& bucket, std::span<std::uint8_t> data,
                             std::size_t width, const Place& place)
    : bucket_(bucket), data_(data), width_(width), place_(place), roles_({}, bucket.world) {
  constexpr std::size_t kFewBytes = 1024;  // one packet either way
  if (bucket.world == 1 || data.empty()) return;
  if (bucket.world == 2 || data.size() <= kFewBytes) {
    begin(Phase::to_all);
  } else {
    begin(Phase::to_owners);
    begin(Phase::from_owners);
  }
}

void AdditiveTurns::begin(Phase phase) {
  auto handler = std::make_unique<Handler>(*this, phase);
  place_.phase = static_cast<std::uint8_t>(phase);
  const FlowShape shape{
      .place = place_,
      .rank = bucket_.rank,
      .world = bucket_.world,
      .turns = handler->turns(),
      .roles = roles_,
  };
  const auto way = handler->way();
  add(shape, std::move(handler), way);
}

/// The closing turn is empty; its headers carry each rank's status.
void AdditiveTurns::go_on() {
  if (bucket_.confirm && place_.phase != static_cast<std::uint8_t>(Phase::closing))
    begin(Phase::closing);
}

}  // namespace gradwire::exchange
