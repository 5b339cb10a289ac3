// A lossy mean in two shots: parts go to their owners, who add them and send the mean, coded anew.
// In: a bucket's memory, its shards, the facts of the step.
// Out: handlers for two flows; in the end the means lie in the bucket.
// Assumes: what is given by reference outlives it; both flows belong to one `Flows`.
#include <map>
#include <memory>

#include "base/fail.h"
#include "exchange/lossy/sum.h"
#include "exchange/lossy/work.h"
#include "exchange/protocol/flow.h"
#include "exchange/protocol/stats.h"
#include "frame/tensor_body.h"

namespace gradwire::exchange {
namespace {

using LossyShards = std::vector<std::vector<LossyPiece>>;

/// What both flows work on.
class LossyOwners {
 public:
  LossyOwners(const LossyWork& work, const LossyShards& shards) : work_(work), shards_(shards) {}

  /// Lets the coders take the gradients over. Throws for one that is not finite.
  void begin();
  /// This rank's piece for an owner.
  Bytes encode(unsigned owner, std::size_t k);
  /// A piece of this rank's shard has come from a rank.
  void arrive(unsigned rank, std::size_t k, ByteSpan payload);
  /// The mean of a piece of this rank's shard, once it has come from all.
  const Bytes& mean(std::size_t k) const { return means_.at(k); }
  /// Puts means into the bucket.
  void place(const LossyPiece& piece, ByteSpan payload);
  /// Of a rank alone.
  void run_alone();

  const LossyShards& shards() const noexcept { return shards_; }
  unsigned rank() const noexcept { return work_.rank; }

 private:
  /// The runs of each tensor whose sums this rank makes.
  std::map<const lossy::TensorCoder*, std::vector<lossy::TensorCoder::Range>> owned() const;
  Bytes add_piece(const LossyPiece& piece, const PiecePayloads& payloads);

  LossyWork work_;
  const LossyShards& shards_;
  std::map<std::size_t, PiecePayloads> waiting_;
  std::map<std::size_t, Bytes> means_;
};

class LossyToOwners final : public PieceHandler {
 public:
  explicit LossyToOwners(std::shared_ptr<LossyOwners> owners) : owners_(std::move(owners)) {}
  std::size_t pieces_to(unsigned peer) const override { return owners_->shards()[peer].size(); }
  std::size_t pieces_from(unsigned) const override { return own().size(); }
  std::size_t bound_from(unsigned, std::size_t k) const override { return own()[k].bound; }
  Bytes encode(unsigned peer, std::size_t k) override { return owners_->encode(peer, k); }
  void take(unsigned peer, std::size_t k, ByteSpan payload) override {
    owners_->arrive(peer, k, payload);
  }

 private:
  const std::vector<LossyPiece>& own() const { return owners_->shards()[owners_->rank()]; }
  std::shared_ptr<LossyOwners> owners_;
};

class LossyFromOwners final : public PieceHandler {
 public:
  explicit LossyFromOwners(std::shared_ptr<LossyOwners> owners) : owners_(std::move(owners)) {}
  std::size_t pieces_to(unsigned) const override {
    return owners_->shards()[owners_->rank()].size();
  }
  std::size_t pieces_from(unsigned peer) const override { return owners_->shards()[peer].size(); }
  std::size_t bound_from(unsigned peer, std::size_t k) const override {
    return owners_->shards()[peer][k].bound;
  }
  bool broadcasts() const override { return true; }
  Bytes encode(unsigned, std::size_t k) override { return owners_->mean(k); }
  void take(unsigned peer, std::size_t k, ByteSpan payload) override {
    owners_->place(owners_->shards()[peer][k], payload);
  }

 private:
  std::shared_ptr<LossyOwners> owners_;
};

std::map<const lossy::TensorCoder*, std::vector<lossy::TensorCoder::Range>> LossyOwners::owned()
    const {
  std::map<const lossy::TensorCoder*, std::vector<lossy::TensorCoder::Range>> owned;
  for (const LossyPiece& piece : shards_[work_.rank])
    for (const LossyPart& part : piece.parts) owned[part.coder].push_back(part.range());
  return owned;
}

void LossyOwners::begin() {
  const Timer timer(work_.stats.encode_s);
  auto owned = this->owned();
  for (const LossyPart& tensor : work_.tensors)
    tensor.coder->begin_parts(work_.gradient(tensor), work_.step, owned[tensor.coder],
                              work_.memory);
}

Bytes LossyOwners::encode(unsigned owner, std::size_t k) {
  const Timer timer(work_.stats.encode_s);
  Bytes payload;
  for (const LossyPart& part : shards_[owner][k].parts) {
    Bytes& body = work_.memory.encoded;
    body.clear();
    const lossy::BodyBytes bytes = part.coder->encode_part(
        part.range(), work_.gradient(part), work_.dtype, work_.step, work_.memory, body);
    append_body(body, bytes, part.n, work_.stats.lossy, payload);
    if (owner != work_.rank) work_.stats.to_owners.original += work_.bytes(part);
  }
  return payload;
}

void LossyOwners::arrive(unsigned rank, std::size_t k, ByteSpan payload) {
  PiecePayloads& waiting = waiting_[k];
  const auto world = static_cast<unsigned>(shards_.size());
  bool is_complete = false;
  if (waiting.empty()) is_complete = waiting.take(work_.rank, world, encode(work_.rank, k));
  if (rank != work_.rank) is_complete = waiting.take(rank, world, payload);
  if (!is_complete) return;
  const LossyPiece& piece = shards_[work_.rank][k];
  Bytes mean = add_piece(piece, waiting);
  waiting_.erase(k);
  const std::size_t size = mean.size();
  mean.resize(size + frame::kTrailerSlack);
  place(piece, ByteSpan(mean).first(size));
  mean.resize(size);
  means_.emplace(k, std::move(mean));
}

Bytes LossyOwners::add_piece(const LossyPiece& piece, const PiecePayloads& payloads) {
  const Timer timer(work_.stats.decode_s);
  std::vector<ByteReader> readers = payloads.readers();
  Bytes means;
  for (const LossyPart& part : piece.parts) {
    LossySum sum(part.coder->pipeline().majority, work_.memory);
    sum.begin(work_.dtype, {&part.n, 1}, static_cast<std::size_t>(part.n), work_.is_exact(part),
              part.coder->rotation_of(part.range(), work_.step));
    for (ByteReader& in : readers) sum.add_next(in);
    Bytes& body = work_.memory.encoded;
    body.clear();
    part.coder->encode_mean(part.range(), sum.mean(), work_.dtype, work_.step, work_.memory, body);
    append_body(body, means);
    work_.stats.from_owners.original += (shards_.size() - 1) * work_.bytes(part);
  }
  for (const ByteReader& in : readers) in.expect_end("piece");
  return means;
}

void LossyOwners::place(const LossyPiece& piece, ByteSpan payload) {
  const Timer timer(work_.stats.decode_s);
  ByteReader in(payload);
  for (const LossyPart& part : piece.parts) {
    LossySum sum(false, work_.memory);
    sum.begin(work_.dtype, {&part.n, 1}, static_cast<std::size_t>(part.n), true,
              part.coder->rotation_of(part.range(), work_.step));
    sum.add_next(in);
    sum.write_mean(work_.elements(part));
  }
  in.expect_end("piece");
}

void LossyOwners::run_alone() {
  for (std::size_t k = 0; k < shards_[work_.rank].size(); ++k) arrive(work_.rank, k, {});
}

}  // namespace

ExchangeFactory plan_two_shot(const LossyLayout& layout) {
  LossyShards cut = cut_lossy_shards(layout.tensors, layout.dtype, layout.world);
  std::size_t turns = 0;
  for (const auto& shard : cut) turns = std::max(turns, shard.size());
  return [shards = std::move(cut), turns](const LossyCall& call) {
    auto flows = std::make_unique<LossyFlows>();
    const auto owners = std::make_shared<LossyOwners>(LossyWork{call, flows->counters()}, shards);
    flows->failure().attempt([&] { owners->begin(); });
    if (call.world == 1) {
      flows->failure().attempt([&] { owners->run_alone(); });
      return flows;
    }
    flows->add(call.flow(kToOwners, turns), std::make_unique<LossyToOwners>(owners),
               &ExchangeStats::to_owners);
    flows->add(call.flow(kFromOwners, turns), std::make_unique<LossyFromOwners>(owners),
               &ExchangeStats::from_owners);
    return flows;
  };
}

}  // namespace gradwire::exchange
