#include "nccl/history/sender_history.h"

namespace gradwire::nccl::history {
namespace {

/// So many pieces are looked up in the parked histories. During the first few nothing is stored,
/// because that would end the search.
constexpr unsigned kMaxSearches = 4096, kSearchesBeforeStoring = 8;

/// These follow the order of transport::Obstacle.
constexpr std::array<std::optional<Reason>, 8> kRefusals{
    std::nullopt,
    Reason::warming_up,
    Reason::no_control_socket,
    Reason::control_socket_failed,
    Reason::no_history_at_peer,
    Reason::peer_is_behind,
    Reason::resent_too_often,
    Reason::long_round_trip,
};

}  // namespace

SenderHistory::SenderHistory(std::shared_ptr<Monitor> monitor)
    : monitor_(std::move(monitor)), blocks_(monitor_->registry().create()) {}

SenderHistory::~SenderHistory() { monitor_->registry().park(peer_, std::move(blocks_)); }

void SenderHistory::set_peer(std::uint32_t peer) {
  const Lock lock(mutex_);
  peer_ = peer;
}

void SenderHistory::on_loss(const transport::LostSegment& loss) {
  const Lock lock(mutex_);
  blocks_->on_loss(loss);
}

void SenderHistory::begin(Piece& piece, ByteSpan block, std::uint64_t hash) {
  const Lock lock(mutex_);
  if (searches_ < kMaxSearches) {
    Registry& registry = monitor_->registry();
    const auto parked = registry.adopt(peer_, fingerprint_of(block, hash), blocks_);
    if (parked) blocks_ = parked;
    searches_ = parked || !registry.has_parked(peer_) ? kMaxSearches : searches_ + 1;
  }
  piece.blocks = blocks_;
  piece.cursor = blocks_->begin_piece(piece.outgoing.message);
  piece.cursor.offset = piece.outgoing.offset;
  piece.cursor.refusal = kRefusals.at(static_cast<std::size_t>(piece.outgoing.obstacle));
  if (searches_ < kSearchesBeforeStoring && !piece.cursor.refusal)
    piece.cursor.refusal = Reason::warming_up;
}

Choice SenderHistory::choose(Piece& piece, ByteSpan block, std::uint64_t hash) {
  if (block.size() < kMinBlockBytes) return {};
  if (!piece.blocks) begin(piece, block, hash);
  const ByteSpan data = piece.outgoing.data;
  piece.cursor.remaining_bytes = data.size() - (block.data() - data.data()) - block.size();
  auto* const strong = piece.outgoing.tries_strong.delta ? &piece.strong_deltas : nullptr;
  const Choice choice =
      piece.cursor.skips_rest ? Choice{} : piece.blocks->choose(block, hash, piece.cursor, strong);
  if (choice.form == Choice::Form::whole)
    piece.missed[static_cast<std::size_t>(choice.reason)] +=
        static_cast<std::uint32_t>(block.size());
  return choice;
}

Trailer SenderHistory::finish(const Piece& piece) {
  for (std::size_t i = 0; i < piece.missed.size(); ++i)
    if (piece.missed[i] > 0) statistics().missed[i] += piece.missed[i];
  return piece.blocks ? piece.blocks->take_trailer(piece.cursor) : Trailer();
}

}  // namespace gradwire::nccl::history
