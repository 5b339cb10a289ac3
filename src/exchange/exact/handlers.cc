#include "exchange/exact/handlers.h"

#include "base/per_thread.h"
#include "exchange/protocol/stats.h"

namespace gradwire::exchange {
namespace {

std::uint64_t first_of(const Piece& piece) { return piece.parts.front().first; }

class ToOwners final : public TurnHandler {
 public:
  ToOwners(BucketMemory& memory, const AdditionRule& rule, const Ownership& ownership,
           unsigned rank)
      : memory_(memory),
        shards_(ownership.shards),
        roles_(ownership.roles),
        rank_(rank),
        own_(shards_[rank]),
        rule_(rule) {}
  std::size_t pieces_to(unsigned peer) const override {
    return roles_.works(rank_) ? shards_[peer].size() : 0;
  }
  std::size_t pieces_from(unsigned peer) const override {
    return roles_.works(peer) ? own_.size() : 0;
  }
  std::size_t bound_from(unsigned, std::size_t k) const override { return memory_.bound(own_[k]); }
  bool is_concurrent() const override { return true; }
  std::size_t write(unsigned peer, std::size_t k, PayloadWriter& out) override {
    return memory_.encode(shards_[peer][k], 1, &ExchangeStats::to_owners, out);
  }
  void read(std::size_t k, std::span<const Payload> payloads) override {
    memory_.add(own_[k], payloads, rule_, roles_);
  }

 private:
  BucketMemory& memory_;
  const std::vector<Shard>& shards_;
  const Roles& roles_;
  unsigned rank_;
  const Shard& own_;
  const AdditionRule& rule_;
};

class FromOwners final : public TurnHandler {
 public:
  FromOwners(BucketMemory& memory, const Ownership& ownership, unsigned rank)
      : memory_(memory),
        shards_(ownership.shards),
        roles_(ownership.roles),
        rank_(rank),
        own_(shards_[rank]),
        receivers_(roles_.other_workers(rank)) {}
  std::size_t pieces_to(unsigned peer) const override {
    return roles_.works(peer) ? own_.size() : 0;
  }
  std::size_t pieces_from(unsigned peer) const override {
    return roles_.works(rank_) ? shards_[peer].size() : 0;
  }
  std::size_t bound_from(unsigned peer, std::size_t k) const override {
    return memory_.bound(shards_[peer][k]);
  }
  bool broadcasts() const override { return true; }
  bool is_concurrent() const override { return true; }
  std::size_t write(unsigned, std::size_t k, PayloadWriter& out) override {
    return memory_.encode(own_[k], receivers_, &ExchangeStats::from_owners, out);
  }
  void read(std::size_t k, std::span<const Payload> payloads) override {
    for (const Payload& payload : payloads) memory_.decode(shards_[payload.peer][k], payload);
  }

 private:
  BucketMemory& memory_;
  const std::vector<Shard>& shards_;
  const Roles& roles_;
  unsigned rank_;
  const Shard& own_;
  std::size_t receivers_;
};

class ToAll final : public TurnHandler {
 public:
  ToAll(BucketMemory& memory, const AdditionRule& rule, const Shard& whole, const Roles& roles)
      : memory_(memory), whole_(whole), roles_(roles), rule_(rule) {}
  std::size_t pieces_to(unsigned) const override { return whole_.size(); }
  std::size_t pieces_from(unsigned) const override { return whole_.size(); }
  std::size_t bound_from(unsigned, std::size_t k) const override {
    return memory_.bound(whole_[k]);
  }
  bool broadcasts() const override { return true; }
  bool is_concurrent() const override { return true; }
  std::size_t write(unsigned, std::size_t k, PayloadWriter& out) override {
    return memory_.encode(whole_[k], rule_.world - 1, &ExchangeStats::to_owners, out);
  }
  void read(std::size_t k, std::span<const Payload> payloads) override {
    memory_.add(whole_[k], payloads, rule_, roles_);
  }

 private:
  BucketMemory& memory_;
  const Shard& whole_;
  const Roles& roles_;
  const AdditionRule& rule_;
};

}  // namespace

std::uint8_t* BucketMemory::at(const Piece& piece) const {
  return data_ + first_of(piece) * coder_.width();
}

std::size_t BucketMemory::bytes(const Piece& piece) const {
  return static_cast<std::size_t>(piece.elements) * coder_.width();
}

template <typename Work>
void BucketMemory::timed(double ExchangeStats::* total, const Work& work) {
  double seconds = 0;
  {
    const Timer timer(seconds);
    work();
  }
  const std::scoped_lock lock(stats_mutex_);
  stats_.*total += seconds;
}

std::size_t BucketMemory::encode(const Piece& piece, std::size_t receivers,
                                 WayBytes ExchangeStats::* way, PayloadWriter& out,
                                 const std::uint8_t* reference) {
  std::vector<GroupBytes> groups(coder_.groups());
  std::size_t size = 0;
  timed(&ExchangeStats::encode_s, [&] {
    size = coder_.encode(piece, at(piece), reference, out.reserve(coder_.room(piece)), groups);
  });
  const std::scoped_lock lock(stats_mutex_);
  (stats_.*way).original += receivers * bytes(piece);
  for (std::size_t g = 0; g < groups.size(); ++g) {
    stats_.groups[g].original += receivers * groups[g].original;
    stats_.groups[g].payload += receivers * groups[g].payload;
  }
  return size;
}

void BucketMemory::decode(const Piece& piece, const Payload& payload,
                          const std::uint8_t* reference) {
  timed(&ExchangeStats::decode_s, [&] {
    from_peer(payload.peer, [&] { coder_.decode(piece, payload.bytes, reference, at(piece)); });
  });
}

// The order of addition needs all values of an element at once. The last peer's are added block by
// block as they are decoded; only further peers' go through a buffer.
void BucketMemory::add(const Piece& piece, std::span<const Payload> payloads,
                       const AdditionRule& rule, const Roles& roles) {
  struct Others : Buffer {};
  Buffer& others = per_thread<Others>();
  const std::size_t size = bytes(piece), width = coder_.width();
  others.resize(std::max(others.size(), (payloads.size() - 1) * size));
  std::vector<const std::uint8_t*> starts(rule.world, at(piece)), values(rule.world);
  const Payload& last = payloads.back();
  const auto add_block = [&](std::uint64_t first, ByteSpan block) {
    for (unsigned w = 0; w < rule.world; ++w) values[w] = starts[w] + first * width;
    values[roles.place_of(last.peer)] = block.data();
    add_values(rule, first_of(piece) + first, values, block.size() / width,
               at(piece) + first * width);
  };
  timed(&ExchangeStats::decode_s, [&] {
    for (std::size_t i = 0; i + 1 < payloads.size(); ++i) {
      std::uint8_t* const out = others.data() + i * size;
      from_peer(payloads[i].peer, [&] { coder_.decode(piece, payloads[i].bytes, nullptr, out); });
      starts[roles.place_of(payloads[i].peer)] = out;
    }
    from_peer(last.peer, [&] { coder_.decode_blocks(piece, last.bytes, add_block); });
  });
}

std::unique_ptr<TurnHandler> to_owners(BucketMemory& memory, const AdditionRule& rule,
                                       const Ownership& ownership, unsigned rank) {
  return std::make_unique<ToOwners>(memory, rule, ownership, rank);
}

std::unique_ptr<TurnHandler> from_owners(BucketMemory& memory, const Ownership& ownership,
                                         unsigned rank) {
  return std::make_unique<FromOwners>(memory, ownership, rank);
}

std::unique_ptr<TurnHandler> to_all(BucketMemory& memory, const AdditionRule& rule,
                                    const Shard& whole, const Roles& roles) {
  return std::make_unique<ToAll>(memory, rule, whole, roles);
}

}  // namespace gradwire::exchange
