// Means of sparse gradients in two shots, whose traffic stays bounded as ranks are added. They
// equal those of a gather. See docs/spec/exchange-protocol.md 9.2.
#pragma once

#include "exchange/lossy/batches.h"
#include "exchange/lossy/sum.h"
#include "exchange/lossy/work.h"

namespace gradwire::exchange {

/// The payloads of both phases of one exchange. The pieces must outlive it.
class SparseOwners {
 public:
  SparseOwners(const LossyWork& work, const std::vector<LossyPiece>& pieces)
      : work_(work),
        pieces_(&pieces),
        to_owners_(work, pieces),
        from_owners_(work, pieces),
        selections_(pieces.size()),
        means_(pieces.size()),
        counts_(pieces.size()) {}

  std::size_t pieces() const noexcept { return pieces_->size(); }
  /// Most bytes of a payload of either phase.
  std::size_t bound(std::size_t k) const;

  /// What this rank has selected of the elements of piece k that `owner` sums.
  ByteSpan selection(std::size_t k, unsigned owner);
  /// In place of `selection`, if this rank has sent phase 3: that payload, with its slack.
  void adopt(std::size_t k, const Bytes& gathered);
  /// Takes the peers' payloads of phase 1 or 3.
  void average(std::size_t k, std::span<const Payload> payloads);

  ByteSpan means(std::size_t k) const;
  /// Takes the peers' means and writes the piece to the bucket.
  void place(std::size_t k, std::span<const Payload> payloads);
  /// Of the pieces placed so far.
  SumCounts counts() const noexcept { return total_of(counts_); }

 private:
  void select(std::size_t k, const LossyWork& work);
  void add_shares(std::size_t k, std::span<const Payload> payloads, const LossyWork& work);
  void write_means(std::size_t k, std::span<const Payload> payloads, const LossyWork& work);
  /// What a rank that has sent this payload of phase 3 would have sent this rank in phase 1.
  Bytes own_share_of(std::size_t k, ByteSpan gathered, const LossyWork& work) const;
  /// Appends a body and the decoder's slack to `payload`.
  static Bytes encode(const LossyWork& work, const lossy::Selected& share, std::uint64_t slots,
                      LossyBytes& stats, Bytes payload = {});

  LossyWork work_;
  const std::vector<LossyPiece>* pieces_;
  TurnBatches to_owners_, from_owners_;
  std::vector<std::vector<Bytes>> selections_;  ///< by piece and owner
  std::vector<Bytes> means_;                    ///< by piece
  std::vector<SumCounts> counts_;               ///< by piece
};

}  // namespace gradwire::exchange
