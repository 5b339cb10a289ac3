// A lossy mean in two shots, for methods that send every element. Each rank owns a shard of the
// bucket. In the first phase it receives and adds all ranks' ranges of that shard, and in the
// second it sends their mean, quantized again. A reduce-scatter is the first phase alone.
#include <memory>

#include "base/numeric/magnitude.h"
#include "exchange/lossy/batches.h"
#include "exchange/lossy/sum.h"

namespace gradwire::exchange {
namespace {

using LossyShards = std::vector<std::vector<LossyPiece>>;

/// By turn, the elements of the other ranks' pieces.
std::vector<std::uint64_t> peers_elements(const LossyShards& shards, unsigned rank) {
  std::vector<std::uint64_t> sizes;
  for (unsigned owner = 0; owner < shards.size(); ++owner) {
    if (owner == rank) continue;
    sizes.resize(std::max(sizes.size(), shards[owner].size()));
    for (std::size_t k = 0; k < shards[owner].size(); ++k) sizes[k] += shards[owner][k].elements;
  }
  return sizes;
}

/// By turn, the elements of all ranks' terms of this rank's piece.
std::vector<std::uint64_t> summed_elements(const LossyShards& shards, unsigned rank) {
  std::vector<std::uint64_t> sizes;
  for (const LossyPiece& piece : shards[rank]) sizes.push_back(piece.elements * shards.size());
  return sizes;
}

/// What both flows work on.
class LossyOwners {
 public:
  /// `scatters`: the means stay with their owners.
  LossyOwners(const LossyWork& work, const LossyShards& shards, std::size_t turns, bool scatters)
      : work_(work),
        shards_(shards),
        scatters_(scatters),
        peers_(work, peers_elements(shards, work.rank)),
        sums_(work, summed_elements(shards, work.rank)),
        terms_(turns, std::vector<Bytes>(shards.size())),
        means_(shards[work.rank].size()) {}

  /// Adds the gradients to the residuals. Throws for one that is not finite.
  void begin();
  /// This rank's piece k for an owner, once.
  Bytes take_term(unsigned owner, std::size_t k);
  /// Piece k of this rank's shard has come from all other ranks.
  void arrive(std::size_t k, std::span<const Payload> payloads);
  /// The mean of a piece that has arrived, once.
  Bytes take_mean(std::size_t k) {
    sums_.flush_through(k, std::bind_front(&LossyOwners::add_piece, this));
    return std::exchange(means_[k], {});
  }
  /// Puts the other owners' means of turn k into the bucket.
  void place(std::size_t k, std::span<const Payload> payloads);

  const std::vector<LossyPiece>& shard(unsigned owner) const noexcept { return shards_[owner]; }
  const std::vector<LossyPiece>& own() const noexcept { return shards_[work_.rank]; }

 private:
  void add_piece(std::size_t k, std::span<const Payload> payloads, const LossyWork& work);

  LossyWork work_;
  const LossyShards& shards_;
  bool scatters_;
  TurnBatches peers_, sums_;
  std::vector<std::vector<Bytes>> terms_;  ///< by turn and owner, until they are used
  std::vector<Bytes> means_;               ///< followed by the decoder's slack
};

class LossyToOwners final : public TurnHandler {
 public:
  explicit LossyToOwners(std::shared_ptr<LossyOwners> owners) : owners_(std::move(owners)) {}
  std::size_t pieces_to(unsigned peer) const override { return owners_->shard(peer).size(); }
  std::size_t pieces_from(unsigned) const override { return owners_->own().size(); }
  std::size_t bound_from(unsigned, std::size_t k) const override { return owners_->own()[k].bound; }
  std::size_t write(unsigned peer, std::size_t k, PayloadWriter& out) override {
    return out.copy(owners_->take_term(peer, k));
  }
  void read(std::size_t k, std::span<const Payload> payloads) override {
    owners_->arrive(k, payloads);
  }

 private:
  std::shared_ptr<LossyOwners> owners_;
};

class LossyFromOwners final : public TurnHandler {
 public:
  explicit LossyFromOwners(std::shared_ptr<LossyOwners> owners) : owners_(std::move(owners)) {}
  std::size_t pieces_to(unsigned) const override { return owners_->own().size(); }
  std::size_t pieces_from(unsigned peer) const override { return owners_->shard(peer).size(); }
  std::size_t bound_from(unsigned peer, std::size_t k) const override {
    return owners_->shard(peer)[k].bound;
  }
  bool broadcasts() const override { return true; }
  std::size_t write(unsigned, std::size_t k, PayloadWriter& out) override {
    return out.copy(without_slack(owners_->take_mean(k)));
  }
  void read(std::size_t k, std::span<const Payload> payloads) override {
    owners_->place(k, payloads);
  }

 private:
  std::shared_ptr<LossyOwners> owners_;
};

Bytes encode_term(const LossyPiece& piece, const LossyWork& work) {
  Bytes payload;
  for (const LossyPart& part : piece.parts) work.encode(part, payload);
  return payload;
}

void place_means(const LossyPiece& piece, ByteSpan payload, const LossyWork& work) {
  ByteReader in(payload);
  for (const LossyPart& part : piece.parts) {
    LossySum sum(work, part, /*means=*/true);
    sum.add_next(in);
    sum.put_mean(part);
  }
  in.expect_end("piece");
}

float residual_factor(const LossyPart& part, const LossyWork& work) {
  return part.coder->feedback().factors(work.step.feedback).residual;
}

/// Appends the body of a mean. With `server_feedback`, its error joins the next step's mean.
void encode_mean(const LossyPart& part, std::span<const float> mean, const LossyWork& work,
                 Bytes& payload) {
  lossy::TensorCoder& coder = *part.coder;
  const std::size_t first = part.begin.value_or(0);
  if (work.is_exact(part)) {
    lossy::from_floats(mean, work.dtype, elements_of(part));
    append_body(work.exact_body(part), payload);
    return;
  }
  Bytes& body = work.memory.encoded;
  body.clear();
  std::vector<float> error;
  if (coder.pipeline().server_feedback) error.assign(mean.begin(), mean.end());
  if (const auto last = coder.array(LossyArray::mean_residual); !last.empty()) {
    const float factor = residual_factor(part, work);
    for (std::size_t i = 0; i < error.size(); ++i) error[i] += factor * last[first + i];
  }
  const bool keeps_error = !error.empty() && all_finite(error);
  const lossy::ValueRange values{
      .values = keeps_error ? error : mean, .first = first, .is_mean = true};
  encode_lossy(coder, values, work.dtype, work.step, frame::BodyEnd::none, work.memory, body);
  append_body(body, payload);
  if (!keeps_error) return;
  const std::span<const float> sent = decode_compressed(coder, values, work.step, work.memory);
  for (std::size_t i = 0; i < error.size(); ++i) error[i] -= sent[i];
  coder.note_next(LossyArray::mean_residual, first, std::move(error));
}

/// Owners change when buckets are rebuilt. The error of a mean that this rank no longer owns joins
/// its own residual, times the number of ranks because that is averaged.
void pass_on_mean_residual(const LossyPart& part, const LossyWork& work) {
  if (part.coder->array(LossyArray::mean_residual).empty() || work.is_exact(part) ||
      part.buffer->input() != TensorBuffer::Input::added)
    return;
  const std::size_t first = part.begin.value_or(0);
  const auto error = part.coder->writable_array(LossyArray::mean_residual).subspan(first, part.n);
  if (largest_magnitude_bits(error) == 0) return;
  const float factor = static_cast<float>(work.world) * residual_factor(part, work);
  for (float& value : error) value *= -factor;
  part.coder->feedback().subtract(first, error);
  std::ranges::fill(error, 0.0F);
}

void LossyOwners::begin() {
  work_.add_gradients();
  for (unsigned owner = 0; owner < shards_.size(); ++owner) {
    if (owner == work_.rank) continue;
    for (const LossyPiece& piece : shard(owner))
      for (const LossyPart& part : piece.parts) pass_on_mean_residual(part, work_);
  }
}

Bytes LossyOwners::take_term(unsigned owner, std::size_t k) {
  peers_.write_through(k, [this](std::size_t turn, const LossyWork& work) {
    for (unsigned peer = 0; peer < shards_.size(); ++peer) {
      if (peer == work.rank || turn >= shard(peer).size()) continue;
      const LossyPiece& piece = shard(peer)[turn];
      terms_[turn][peer] = encode_term(piece, work);
      work.stats.to_owners.original += piece.elements * element_size(work.dtype);
    }
  });
  return std::exchange(terms_[k][owner], {});
}

void LossyOwners::arrive(std::size_t k, std::span<const Payload> payloads) {
  sums_.write_through(k, [this](std::size_t turn, const LossyWork& work) {
    append_slack(terms_[turn][work.rank] = encode_term(own()[turn], work));
  });
  sums_.read(k, payloads, std::bind_front(&LossyOwners::add_piece, this));
}

void LossyOwners::add_piece(std::size_t k, std::span<const Payload> payloads,
                            const LossyWork& work) {
  const LossyPiece& piece = own()[k];
  const Bytes term = std::exchange(terms_[k][work.rank], {});
  std::vector<ByteReader> readers = readers_of(payloads, work.rank, term);
  Bytes& means = means_[k];
  for (const LossyPart& part : piece.parts) {
    LossySum sum(work, part);
    sum.add_next_of_all(readers);
    if (scatters_) {
      sum.put_mean(part);
      continue;
    }
    encode_mean(part, sum.dense_mean(), work, means);
    work.stats.from_owners.original += (shards_.size() - 1) * work.bytes(part);
  }
  for (const ByteReader& in : readers) in.expect_end("piece");
  if (scatters_) return;
  append_slack(means);
  place_means(piece, without_slack(means), work);
}

void LossyOwners::place(std::size_t k, std::span<const Payload> payloads) {
  peers_.read(
      k, payloads, [this](std::size_t turn, std::span<const Payload> means, const LossyWork& work) {
        for (const Payload& mean : means)
          from_peer(mean.peer, [&] { place_means(shard(mean.peer)[turn], mean.bytes, work); });
      });
}

ExchangeFactory plan_owners(LossyShards cut, bool scatters) {
  std::size_t turns = 0;
  for (const auto& shard : cut) turns = std::max(turns, shard.size());
  return [shards = std::move(cut), turns, scatters](const LossyCall& call) {
    auto flows = std::make_unique<LossyFlows>();
    const auto owners =
        std::make_shared<LossyOwners>(LossyWork{call, flows->counters()}, shards, turns, scatters);
    flows->failure().attempt([&] {
      owners->begin();
      for (std::size_t k = 0; call.world == 1 && k < turns; ++k) owners->arrive(k, {});
    });
    if (call.world == 1) return flows;
    flows->add(call.flow(kToOwners, turns), std::make_unique<LossyToOwners>(owners),
               &ExchangeStats::to_owners);
    if (!scatters) {
      flows->add(call.flow(kFromOwners, turns), std::make_unique<LossyFromOwners>(owners),
                 &ExchangeStats::from_owners);
    }
    return flows;
  };
}

}  // namespace

ExchangeFactory plan_two_shot(const LossyLayout& layout) {
  return plan_owners(cut_lossy_shards(layout.tensors, layout.dtype, layout.world), false);
}

ExchangeFactory plan_scatter(const LossyLayout& layout, std::span<const std::uint64_t> firsts,
                             std::uint64_t elements) {
  LossyShards shards;
  for (const std::uint64_t first : firsts)
    shards.push_back(cut_lossy(cut_ranges(layout.tensors, first, first + elements), layout.dtype));
  return plan_owners(std::move(shards), true);
}

}  // namespace gradwire::exchange
