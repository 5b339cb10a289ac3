#include "exchange/lossy/batches.h"

#include "exchange/protocol/stats.h"
#include "frame/tensor_body.h"

namespace gradwire::exchange {
namespace {

/// Large batches keep the threads busy, and small ones the link. Selection has serial steps in each
/// tensor, so it takes whole tensors to share it, but its messages are short.
std::uint64_t batch_elements(const LossyWork& work) {
  constexpr std::uint64_t kDenseShare = std::uint64_t{1} << 18U;
  constexpr std::uint64_t kSparseShare = std::uint64_t{1} << 22U;
  const std::size_t threads = work.team.size();
  if (threads == 1) return 0;
  const bool selects = std::ranges::any_of(work.tensors, [](const LossyPart& tensor) {
    return static_cast<bool>(tensor.coder->pipeline().select);
  });
  return threads * (selects ? kSparseShare : kDenseShare);
}

std::vector<std::uint64_t> sizes_of(const std::vector<LossyPiece>& pieces) {
  std::vector<std::uint64_t> sizes;
  sizes.reserve(pieces.size());
  for (const LossyPiece& piece : pieces) sizes.push_back(piece.elements);
  return sizes;
}

}  // namespace

TurnBatches::TurnBatches(const LossyWork& work, std::vector<std::uint64_t> sizes)
    : work_(work), sizes_(std::move(sizes)) {
  const std::uint64_t enough = batch_elements(work);
  std::uint64_t elements = 0;
  for (std::size_t turn = 0; turn < sizes_.size(); ++turn) {
    elements += sizes_[turn];
    if (elements < enough && turn + 1 < sizes_.size()) continue;
    ends_.push_back(turn + 1);
    elements = 0;
  }
}

TurnBatches::TurnBatches(const LossyWork& work, const std::vector<LossyPiece>& pieces)
    : TurnBatches(work, sizes_of(pieces)) {}

void TurnBatches::write_through(std::size_t turn, const Write& write) {
  if (turn < written_) return;
  const Timer timer(work_.stats.encode_s);
  const std::size_t first = std::exchange(written_, *std::ranges::upper_bound(ends_, turn));
  work_.for_each(std::span(sizes_).subspan(first, written_ - first),
                 [&](std::size_t i, const LossyWork& own) { write(first + i, own); });
}

void TurnBatches::read(std::size_t turn, std::span<const Payload> payloads, const Read& read) {
  const Timer timer(work_.stats.decode_s);
  Waiting& waiting = waiting_.emplace_back();
  waiting.turn = turn;
  waiting.payloads.assign(payloads.begin(), payloads.end());
  if (std::ranges::binary_search(ends_, turn + 1)) {
    read_waiting(read);
    return;
  }
  for (Payload& payload : waiting.payloads) {
    Bytes& copy = waiting.copies.emplace_back();
    copy.reserve(payload.bytes.size() + frame::kTrailerSlack);
    copy.assign(payload.bytes.begin(), payload.bytes.end());
    append_slack(copy);
    payload.bytes = without_slack(copy);
  }
}

void TurnBatches::flush_through(std::size_t turn, const Read& read) {
  if (waiting_.empty() || turn < waiting_.front().turn) return;
  const Timer timer(work_.stats.decode_s);
  read_waiting(read);
}

void TurnBatches::read_waiting(const Read& read) {
  const std::vector<Waiting> batch = std::exchange(waiting_, {});
  work_.for_each(
      std::span(sizes_).subspan(batch.front().turn, batch.size()),
      [&](std::size_t i, const LossyWork& own) { read(batch[i].turn, batch[i].payloads, own); });
}

}  // namespace gradwire::exchange
