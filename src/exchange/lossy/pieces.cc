#include "exchange/lossy/pieces.h"

namespace gradwire::exchange {
namespace {

std::uint64_t alignment_of(const LossyPart& part) {
  constexpr std::uint64_t kWithoutBuckets = 256;
  const std::uint64_t bucket = lossy::bucket_of(part.coder->pipeline().values);
  return bucket == 0 || bucket > lossy::kRangeElements ? kWithoutBuckets : bucket;
}

std::uint64_t longest_range(const LossyPart& tensor) {
  return lossy::kRangeElements / alignment_of(tensor) * alignment_of(tensor);
}

}  // namespace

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

std::vector<LossyPart> cut_ranges(std::span<const LossyPart> tensors, std::uint64_t first,
                                  std::uint64_t last) {
  std::vector<LossyPart> ranges;
  for (const LossyPart& tensor : tensors) {
    const std::uint64_t longest = longest_range(tensor);
    const std::uint64_t end = std::min(last, tensor.first + tensor.n);
    for (std::uint64_t at = std::max(first, tensor.first); at < end; at += longest)
      ranges.push_back(range_of(tensor, at - tensor.first, std::min(longest, end - at)));
  }
  return ranges;
}

std::vector<std::vector<LossyPiece>> cut_lossy_shards(const std::vector<LossyPart>& tensors,
                                                      DType dtype, unsigned world) {
  const std::uint64_t total = tensors.empty() ? 0 : tensors.back().first + tensors.back().n;
  std::vector<std::vector<LossyPiece>> shards;
  auto tensor = tensors.begin();
  for (std::uint64_t owner = 1, first = 0; owner <= world; ++owner) {
    std::uint64_t last = std::max(first, total / world * owner + total % world * owner / world);
    while (tensor != tensors.end() && tensor->first + tensor->n <= last) ++tensor;
    if (tensor != tensors.end()) {
      const std::uint64_t alignment = alignment_of(*tensor);
      const std::uint64_t aligned = (last - tensor->first + alignment - 1) / alignment * alignment;
      last = tensor->first + std::min(aligned, tensor->n);
    }
    shards.push_back(cut_lossy(cut_ranges(tensors, std::exchange(first, last), last), dtype));
  }
  return shards;
}

}  // namespace gradwire::exchange
