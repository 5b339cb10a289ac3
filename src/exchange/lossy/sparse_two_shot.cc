#include "exchange/lossy/sparse_two_shot.h"

#include <map>
#include <memory>

#include "exchange/lossy/sum.h"
#include "exchange/protocol/flow.h"
#include "exchange/protocol/stats.h"
#include "frame/tensor_body.h"
#include "lossy/select/gather.h"

namespace gradwire::exchange {
namespace {

/// Deals a piece's elements to the ranks: each run of `world` elements is a slot, of which every
/// rank owns one. Selected elements cluster in a few tensors, rows and columns, so contiguous
/// shards, or runs dealt in a fixed order, would leave most of the sending to a few owners.
class Interleaving {
 public:
  Interleaving(const LossyPiece& piece, unsigned world)
      : first_(piece.parts.front().first),
        elements_(piece.parts.back().first + piece.parts.back().n - first_),
        world_(world) {}

  std::uint64_t elements() const noexcept { return elements_; }
  std::uint64_t offset(const LossyPart& part) const noexcept { return part.first - first_; }
  std::uint64_t slots() const noexcept { return (elements_ + world_ - 1) / world_; }
  std::uint32_t slot(std::uint64_t element) const noexcept {
    return static_cast<std::uint32_t>(element / world_);
  }
  std::size_t owner(std::uint64_t element) const noexcept {
    return (element + rotation(slot(element))) % world_;
  }
  /// In the last slot this may lie beyond the piece.
  std::uint64_t element(unsigned owner, std::uint32_t slot) const noexcept {
    const std::uint64_t shift = rotation(slot);
    return (slot * world_) + (owner >= shift ? owner - shift : owner + world_ - shift);
  }

 private:
  std::uint64_t rotation(std::uint32_t slot) const noexcept {
    const std::uint32_t hash = slot * 0x9e3779b9U;
    return (hash * world_) >> 32U;
  }

  std::uint64_t first_, elements_, world_;
};

/// The state of one exchange, which its two phases share.
class SparseOwners {
 public:
  SparseOwners(const LossyWork& work, const std::vector<LossyPiece>& pieces)
      : work_(work), pieces_(&pieces) {}

  std::size_t pieces() const noexcept { return pieces_->size(); }
  std::size_t bound(std::size_t k) const {
    return lossy_part_bound(interleaving(k).slots(), 0, DType::f32);
  }

  /// What this rank has selected of the elements of piece k that `owner` sums.
  ByteSpan selection(std::size_t k, unsigned owner) {
    if (!selections_.contains(k)) select(k);
    return without_slack(selections_.at(k)[owner]);
  }

  void average(std::size_t k, std::span<const Payload> payloads) {
    const Timer timer(work_.stats.decode_s);
    const std::uint64_t slots = interleaving(k).slots();
    LossySum sum(false, work_.memory);
    sum.begin(DType::f32, {&slots, 1}, slots, false);
    for_each_rank(selections_.at(k)[work_.rank], payloads,
                  [&](unsigned /*rank*/, ByteReader& in) { sum.add_next(in); });
    const std::span<const float> mean = sum.mean();
    selections_.erase(k);
    lossy::Selected& nonzero = work_.memory.decoded;
    lossy::gather(mean, 1, nonzero.indices);
    nonzero.values.clear();
    for (const std::uint32_t slot : nonzero.indices) nonzero.values.push_back(mean[slot]);
    LossyBytes uncounted;
    means_[k] = encode(nonzero, slots, uncounted);
  }

  ByteSpan means(std::size_t k) const { return without_slack(means_.at(k)); }

  void place(std::size_t k, std::span<const Payload> payloads) {
    const Timer timer(work_.stats.decode_s);
    const Interleaving deal = interleaving(k);
    const std::uint64_t slots = deal.slots();
    std::vector<float>& dense = work_.memory.gathered;
    dense.assign(slots * work_.world, 0.0F);
    LossySum reader(false, work_.memory);
    reader.begin(DType::f32, {&slots, 1}, slots, false);
    for_each_rank(means_.at(k), payloads, [&](unsigned owner, ByteReader& in) {
      const lossy::Selected& mean = reader.decode_next(in);
      for (std::uint32_t i = 0; i < mean.values.size(); ++i)
        dense[deal.element(owner, mean.all ? i : mean.indices[i])] = mean.values[i];
    });
    means_.erase(k);
    for (const LossyPart& part : (*pieces_)[k].parts) {
      const std::span<float> mean = std::span(dense).subspan(deal.offset(part), part.n);
      if (work_.is_exact(part)) part.coder->finish_dense(mean);
      work_.put(mean, part);
    }
  }

 private:
  Interleaving interleaving(std::size_t k) const { return {(*pieces_)[k], work_.world}; }

  static ByteSpan without_slack(const Bytes& payload) {
    return ByteSpan(payload).first(payload.size() - frame::kTrailerSlack);
  }

  template <typename Read>
  void for_each_rank(const Bytes& own, std::span<const Payload> others, const Read& read) const {
    for (unsigned rank = 0; rank < work_.world; ++rank) {
      ByteReader in(rank == work_.rank ? without_slack(own)
                                       : others[rank < work_.rank ? rank : rank - 1].bytes);
      from_peer(rank, [&] {
        read(rank, in);
        in.expect_end("piece");
      });
    }
  }

  void select(std::size_t k) {
    const Timer timer(work_.stats.encode_s);
    const Interleaving deal = interleaving(k);
    std::vector<lossy::Selected> shares(work_.world);
    std::uint64_t count = 0;
    std::uint64_t exact_count = 0;
    for (const LossyPart& part : (*pieces_)[k].parts) {
      const bool is_exact = work_.is_exact(part);
      const std::span<const float> values =
          is_exact ? work_.gradient(part) : work_.select(part, work_.gradient(part));
      if (is_exact) part.coder->commit();
      count += values.size();
      exact_count += is_exact ? values.size() : 0;
      for (std::size_t i = 0; i < values.size(); ++i) {
        if (values[i] == 0) continue;
        const std::uint64_t element = deal.offset(part) + (is_exact ? i : part.coder->chosen()[i]);
        lossy::Selected& share = shares[deal.owner(element)];
        share.indices.push_back(deal.slot(element));
        share.values.push_back(values[i]);
      }
    }
    LossyBytes& stats = work_.stats.lossy;
    const std::uint64_t former_bytes = stats.values;
    std::vector<Bytes> payloads;
    payloads.reserve(shares.size());
    for (const lossy::Selected& share : shares)
      payloads.push_back(encode(share, deal.slots(), stats));
    // Exempt tensors share the bodies of the others, so their bytes are prorated.
    const double exact_share =
        static_cast<double>(exact_count) / std::max(static_cast<double>(count), 1.0);
    const auto exact_bytes =
        static_cast<std::uint64_t>(exact_share * static_cast<double>(stats.values - former_bytes));
    stats.values -= exact_bytes;
    stats.exact += exact_bytes;
    selections_[k] = std::move(payloads);
    const std::uint64_t dense = deal.elements() * element_size(work_.dtype);
    for (WayBytes* way : {&work_.stats.to_owners, &work_.stats.from_owners})
      way->original += dense * (work_.world - 1) / work_.world;
  }

  /// A payload, followed by the decoder's slack.
  Bytes encode(const lossy::Selected& share, std::uint64_t slots, LossyBytes& stats) const {
    lossy::CoderMemory& memory = work_.memory;
    memory.encoded.clear();
    lossy::BodyBytes bytes;
    if (lossy::code_values(share.values, lossy::ExactValues(), Draws(), memory.codes,
                           memory.coded)) {
      const lossy::Outline outline{
          .dims = {&slots, 1},
          .selection = lossy::Selection::gaps,
          .indices = share.indices,
          .link_bytes_per_s = work_.step.link_bytes_per_s,
      };
      bytes =
          write_body(outline, memory.coded, frame::BodyEnd::none, 0, memory.body, memory.encoded);
    } else {  // an exempt tensor or a sum is not finite, which only a lossless body can carry
      memory.gathered.assign(slots, 0.0F);
      for (std::size_t i = 0; i < share.values.size(); ++i)
        memory.gathered[share.indices[i]] = share.values[i];
      bytes = lossy::encode_exact(memory.gathered, {&slots, 1}, DType::f32, frame::BodyEnd::none,
                                  memory, memory.encoded);
    }
    bytes.elements = bytes.selected = 0;  // LossyWork::select counts them by tensor
    Bytes payload;
    append_body(memory.encoded, bytes, 0, stats, payload);
    payload.resize(payload.size() + frame::kTrailerSlack);
    return payload;
  }

  LossyWork work_;
  const std::vector<LossyPiece>* pieces_;
  std::map<std::size_t, std::vector<Bytes>> selections_;  ///< by piece and owner
  std::map<std::size_t, Bytes> means_;
};

class SparsePhase final : public TurnHandler {
 public:
  SparsePhase(std::shared_ptr<SparseOwners> owners, LossyPhase phase)
      : owners_(std::move(owners)), phase_(phase) {}

  std::size_t pieces_to(unsigned /*peer*/) const override { return owners_->pieces(); }
  std::size_t pieces_from(unsigned /*peer*/) const override { return owners_->pieces(); }
  std::size_t bound_from(unsigned /*peer*/, std::size_t k) const override {
    return owners_->bound(k);
  }
  bool broadcasts() const override { return phase_ == kFromOwners; }
  std::size_t write(unsigned peer, std::size_t k, PayloadWriter& out) override {
    return out.copy(broadcasts() ? owners_->means(k) : owners_->selection(k, peer));
  }
  void read(std::size_t k, std::span<const Payload> payloads) override {
    broadcasts() ? owners_->place(k, payloads) : owners_->average(k, payloads);
  }

 private:
  std::shared_ptr<SparseOwners> owners_;
  LossyPhase phase_;
};

}  // namespace

ExchangeFactory plan_sparse_two_shot(const LossyLayout& layout) {
  if (layout.world == 1) return plan_gather(layout);
  return [pieces = cut_lossy(layout.tensors, layout.dtype, kLossyPieceElements * layout.world)](
             const LossyCall& call) {
    auto flows = std::make_unique<LossyFlows>();
    const auto owners = std::make_shared<SparseOwners>(LossyWork{call, flows->counters()}, pieces);
    flows->add(call.flow(kToOwners, pieces.size()),
               std::make_unique<SparsePhase>(owners, kToOwners), &ExchangeStats::to_owners);
    flows->add(call.flow(kFromOwners, pieces.size()),
               std::make_unique<SparsePhase>(owners, kFromOwners), &ExchangeStats::from_owners);
    return flows;
  };
}

}  // namespace gradwire::exchange
