#include "exchange/lossy/pieces.h"

#include <algorithm>

#include "exchange/protocol/wire.h"

namespace gradwire::exchange {
namespace {

/// Runs begin at multiples of this where a quantiser's buckets say nothing else.
constexpr std::uint64_t kAlignment = 256;

std::uint64_t alignment_of(const LossyPart& part) {
  const std::uint64_t bucket = lossy::bucket_of(part.coder->pipeline().values);
  return bucket == 0 || bucket > kLossyPieceElements ? kAlignment : bucket;
}

/// The end of a run of `tensor` that starts at its element `begin`: at most a piece long, and near
/// the end of the shard, which is element `end` of the bucket.
std::uint64_t run_end(const LossyPart& tensor, std::uint64_t begin, std::uint64_t end,
                      std::uint64_t alignment) {
  const std::uint64_t piece =
      std::max(kLossyPieceElements / alignment, std::uint64_t{1}) * alignment;
  std::uint64_t last = std::min(tensor.n, begin + piece);
  if (end < tensor.first + last) {
    const std::uint64_t wanted = end - std::min(end, tensor.first);
    const std::uint64_t rounded = (wanted + alignment - 1) / alignment * alignment;
    last = std::min(last, std::max(rounded, begin + alignment));
  }
  return last;
}

}  // namespace

/// Either kind of body: a step or a gradient that is not finite may ask for the exact one.
std::size_t lossy_part_bound(std::uint64_t n, std::uint64_t bucket, DType dtype) {
  constexpr std::size_t kLengthField = 9;
  return kLengthField + std::max(lossy::body_bound(n, bucket), lossless::encoded_bound(dtype, n));
}

std::vector<LossyPiece> cut_lossy(const std::vector<LossyPart>& parts, DType dtype,
                                  std::uint64_t piece_elements) {
  std::vector<LossyPiece> pieces;
  for (const LossyPart& part : parts) {
    if (pieces.empty() || pieces.back().elements + part.n > piece_elements) pieces.emplace_back();
    LossyPiece& piece = pieces.back();
    piece.parts.push_back(part);
    piece.bound += lossy_part_bound(part.n, lossy::bucket_of(part.coder->pipeline().values), dtype);
    piece.elements += part.n;
  }
  return pieces;
}

std::vector<std::vector<LossyPiece>> cut_lossy_shards(const std::vector<LossyPart>& tensors,
                                                      DType dtype, unsigned world) {
  const std::uint64_t total = tensors.empty() ? 0 : tensors.back().first + tensors.back().n;
  std::vector<std::vector<LossyPart>> runs(world);
  unsigned owner = 0;
  const auto shard_end = [&] {
    return total / world * (owner + 1) + total % world * (owner + 1) / world;
  };
  for (const LossyPart& tensor : tensors) {
    for (std::uint64_t begin = 0; begin < tensor.n;) {
      while (owner + 1 < world && tensor.first + begin >= shard_end()) ++owner;
      const std::uint64_t limit = owner + 1 < world ? shard_end() : total;
      const std::uint64_t end = run_end(tensor, begin, limit, alignment_of(tensor));
      runs[owner].push_back({tensor.coder, tensor.first + begin, end - begin, begin});
      begin = end;
    }
  }
  std::vector<std::vector<LossyPiece>> shards;
  for (const auto& shard : runs) shards.push_back(cut_lossy(shard, dtype));
  return shards;
}

std::vector<LossyPiece> cut_lossy_range(const std::vector<LossyPart>& tensors, DType dtype,
                                        std::uint64_t first, std::uint64_t last) {
  std::vector<LossyPart> runs;
  for (const LossyPart& tensor : tensors) {
    const std::uint64_t longest = kLossyPieceElements / alignment_of(tensor) * alignment_of(tensor);
    const std::uint64_t end = std::min(last, tensor.first + tensor.n);
    for (std::uint64_t at = std::max(first, tensor.first); at < end; at += longest)
      runs.push_back({tensor.coder, at, std::min(longest, end - at), at - tensor.first});
  }
  return cut_lossy(runs, dtype);
}

}  // namespace gradwire::exchange
