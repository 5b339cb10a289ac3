#include "exchange/lossy/sparse_owners.h"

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

  /// Appends a tensor's nonzero values to their owners' shares. No `indices` stand for all.
  void deal(const LossyPart& part, std::span<const std::uint32_t> indices,
            std::span<const float> values, std::span<lossy::Selected> shares) const {
    for (std::size_t i = 0; i < values.size(); ++i) {
      if (values[i] == 0) continue;
      const std::uint64_t element = offset(part) + (indices.empty() ? i : indices[i]);
      lossy::Selected& share = shares[owner(element)];
      share.indices.push_back(slot(element));
      share.values.push_back(values[i]);
    }
  }

 private:
  std::uint64_t rotation(std::uint32_t slot) const noexcept {
    const std::uint32_t hash = slot * 0x9e3779b9U;
    return (hash * world_) >> 32U;
  }

  std::uint64_t first_, elements_, world_;
};

/// Calls `read(rank, in)` for the payloads of all ranks, in rank order.
template <typename Read>
void for_each_rank(unsigned own_rank, const Bytes& own, std::span<const Payload> others,
                   const Read& read) {
  for (unsigned rank = 0; rank <= others.size(); ++rank) {
    ByteReader in(rank == own_rank ? without_slack(own)
                                   : others[rank < own_rank ? rank : rank - 1].bytes);
    from_peer(rank, [&] {
      read(rank, in);
      in.expect_end("piece");
    });
  }
}

/// Exempt tensors share the bodies of the others, so their bytes are prorated.
void add_prorated(LossyBytes bodies, std::uint64_t exact_count, std::uint64_t count,
                  LossyBytes& total) {
  const double share = static_cast<double>(exact_count) / std::max(static_cast<double>(count), 1.0);
  const auto exact = static_cast<std::uint64_t>(share * static_cast<double>(bodies.values));
  bodies.values -= exact;
  bodies.exact += exact;
  add(total, bodies);
}

}  // namespace

std::size_t SparseOwners::bound(std::size_t k) const {
  constexpr std::size_t kLongestVarint = 10;
  return kLongestVarint +
         lossy_part_bound(Interleaving((*pieces_)[k], work_.world).slots(), 0, DType::f32);
}

ByteSpan SparseOwners::selection(std::size_t k, unsigned owner) {
  to_owners_.write_through(k, std::bind_front(&SparseOwners::select, this));
  return without_slack(selections_.at(k)[owner]);
}

void SparseOwners::select(std::size_t k, const LossyWork& work) {
  const Interleaving layout((*pieces_)[k], work.world);
  std::vector<lossy::Selected> shares(work.world);
  std::uint64_t count = 0;
  std::uint64_t exact_count = 0;
  for (const LossyPart& part : (*pieces_)[k].parts) {
    if (work.is_exact(part)) {
      part.coder->commit();
      layout.deal(part, {}, work.gradient(part), shares);
      exact_count += part.n;
    } else {
      const std::span<const float> values = work.select(part, work.gradient(part));
      layout.deal(part, part.coder->chosen(), values, shares);
      count += values.size();
    }
  }
  LossyBytes bodies;
  std::vector<Bytes> payloads;
  payloads.reserve(shares.size());
  for (const lossy::Selected& share : shares)
    payloads.push_back(encode(work, share, layout.slots(), bodies));
  selections_[k] = std::move(payloads);
  add_prorated(bodies, exact_count, exact_count + count, work.stats.lossy);
  const std::uint64_t dense = layout.elements() * element_size(work.dtype);
  for (WayBytes* way : {&work.stats.to_owners, &work.stats.from_owners})
    way->original += dense * (work.world - 1) / work.world;
}

void SparseOwners::adopt(std::size_t k, const Bytes& gathered) {
  const Timer timer(work_.stats.decode_s);
  selections_[k].resize(work_.world);
  selections_[k][work_.rank] = own_share_of(k, without_slack(gathered), work_);
}

Bytes SparseOwners::own_share_of(std::size_t k, ByteSpan gathered, const LossyWork& work) const {
  const Interleaving layout((*pieces_)[k], work.world);
  std::vector<lossy::Selected> shares(work.world);
  ByteReader in(gathered);
  for (const LossyPart& part : (*pieces_)[k].parts) {
    LossySum reader(false, work.memory);
    reader.begin(work.dtype, part.coder->shape(), part.n, false);
    const lossy::Selected& sent = reader.decode_next(in);
    layout.deal(part, std::span(sent.indices).first(sent.all ? 0 : sent.indices.size()),
                sent.values, shares);
  }
  in.expect_end("piece");
  LossyBytes uncounted;
  return encode(work, shares[work.rank], layout.slots(), uncounted);
}

void SparseOwners::average(std::size_t k, std::span<const Payload> payloads) {
  to_owners_.read(k, payloads, std::bind_front(&SparseOwners::add_shares, this));
}

void SparseOwners::add_shares(std::size_t k, std::span<const Payload> payloads,
                              const LossyWork& work) {
  std::vector<Payload> shares(payloads.begin(), payloads.end());
  std::vector<Bytes> converted(work.world);
  for (Payload& share : shares) {
    if (share.phase != kToAll) continue;
    from_peer(share.peer, [&] { converted[share.peer] = own_share_of(k, share.bytes, work); });
    share.bytes = without_slack(converted[share.peer]);
  }
  const std::uint64_t slots = Interleaving((*pieces_)[k], work.world).slots();
  LossySum sum(false, work.memory);
  sum.begin(DType::f32, {&slots, 1}, slots, false);
  for_each_rank(work.rank, selections_.at(k)[work.rank], shares,
                [&](unsigned /*rank*/, ByteReader& in) { sum.add_next(in); });
  const std::span<const float> mean = sum.mean();
  selections_[k].clear();
  lossy::Selected& nonzero = work.memory.decoded;
  lossy::gather(mean, 1, nonzero.indices);
  nonzero.values.clear();
  for (const std::uint32_t slot : nonzero.indices) nonzero.values.push_back(mean[slot]);
  Bytes head;
  ByteWriter(head).varint(sum.counts().values);
  LossyBytes uncounted;
  means_[k] = encode(work, nonzero, slots, uncounted, std::move(head));
}

ByteSpan SparseOwners::means(std::size_t k) const { return without_slack(means_.at(k)); }

void SparseOwners::place(std::size_t k, std::span<const Payload> payloads) {
  from_owners_.read(k, payloads, std::bind_front(&SparseOwners::write_means, this));
}

void SparseOwners::write_means(std::size_t k, std::span<const Payload> payloads,
                               const LossyWork& work) {
  const Interleaving layout((*pieces_)[k], work.world);
  const std::uint64_t slots = layout.slots();
  std::vector<float>& dense = work.memory.gathered;
  dense.assign(slots * work.world, 0.0F);
  LossySum reader(false, work.memory);
  reader.begin(DType::f32, {&slots, 1}, slots, false);
  for_each_rank(work.rank, means_.at(k), payloads, [&](unsigned owner, ByteReader& in) {
    counts_[k].values += in.count("values", dense.size());
    const lossy::Selected& mean = reader.decode_next(in);
    counts_[k].elements += mean.values.size();
    for (std::uint32_t i = 0; i < mean.values.size(); ++i)
      dense[layout.element(owner, mean.all ? i : mean.indices[i])] = mean.values[i];
  });
  means_[k] = Bytes();
  for (const LossyPart& part : (*pieces_)[k].parts) {
    const std::span<float> mean = std::span(dense).subspan(layout.offset(part), part.n);
    if (work.is_exact(part)) part.coder->finish_dense(mean);
    work.put(mean, part);
  }
}

Bytes SparseOwners::encode(const LossyWork& work, const lossy::Selected& share, std::uint64_t slots,
                           LossyBytes& stats, Bytes payload) {
  lossy::CoderMemory& memory = work.memory;
  memory.encoded.clear();
  lossy::BodyBytes bytes;
  if (lossy::code_values(share.values, lossy::ExactValues(), Draws(), memory.codes, memory.coded)) {
    const lossy::Outline outline{
        .dims = {&slots, 1},
        .selection = lossy::Selection::gaps,
        .indices = share.indices,
        .link_bytes_per_s = work.step.link_bytes_per_s,
    };
    bytes = write_body(outline, memory.coded, frame::BodyEnd::none, 0, memory.body, memory.encoded);
  } else {  // an exempt tensor or a sum is not finite, which only a lossless body can carry
    memory.gathered.assign(slots, 0.0F);
    for (std::size_t i = 0; i < share.values.size(); ++i)
      memory.gathered[share.indices[i]] = share.values[i];
    bytes = lossy::encode_exact(memory.gathered, {&slots, 1}, DType::f32, frame::BodyEnd::none,
                                memory, memory.encoded);
  }
  bytes.elements = bytes.selected = 0;  // LossyWork::select counts them by tensor
  append_body(memory.encoded, bytes, 0, stats, payload);
  payload.resize(payload.size() + frame::kTrailerSlack);
  return payload;
}

}  // namespace gradwire::exchange
