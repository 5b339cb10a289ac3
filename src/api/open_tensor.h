// A tensor's body, exact, lossy or a delta: what the public calls ask of one.
// In: the bytes of a frame with one tensor, or of a body in an archive; a delta's reference.
// Out: its header, its elements, whole or in part, and words for what it says.
// Assumes: nothing of the bytes, which outlive it.
#pragma once

#include <variant>
#include <vector>

#include "api/accumulate.h"
#include "base/buffer.h"
#include "delta/body.h"
#include "frame/tensor_body.h"
#include "gradwire/frame.h"
#include "lossless/chunk/scratch.h"
#include "lossy/codec/body.h"

namespace gradwire::api {

/// Working memory of decoding; keeps its capacity.
struct DecodeScratch {
  std::vector<lossless::Scratch> workers;  ///< one a thread
  std::vector<Bytes> chunks;               ///< elements on their way to sums, one a thread
  lossy::DecodeMemory lossy;
  lossy::Selected selected;
  delta::DecodeMemory delta;
};

/// Where a body stands, and what it may be.
struct BodyContext {
  std::size_t prelude = 0;  ///< bytes before the body that checksums cover; 0 in an archive
  std::size_t origin = 0;   ///< offset of the bytes in the frame
  bool checksums = false;
  bool lossy = false;  ///< the frame may hold lossy bodies
  bool delta = false;  ///< and deltas
};

class OpenTensor {
 public:
  /// Reads the head. Throws limit for a tensor of more than `max_output` bytes. The
  /// checksum of a lossy body or a delta is compared here, if `verify`, those of an exact one's
  /// chunks where they are decoded.
  OpenTensor(ByteSpan bytes, const BodyContext& context, std::uint64_t max_output, bool verify);

  const frame::TensorHeader& header() const noexcept;
  bool is_delta() const noexcept { return std::holds_alternative<delta::Body>(body_); }
  /// Throws invalid_argument for elements that a delta was not made from.
  void check_reference(ByteSpan elements) const;
  /// Replaces `elements`, a delta's reference, by the tensor; of another body they may be any, and
  /// they are overwritten. Throws as check_reference does, before anything is written.
  void apply(std::span<std::uint8_t> elements, int threads, DecodeScratch& scratch) const;

  /// The same in place of what `tensor` held.
  void restore_from(ByteSpan reference, Tensor& tensor, int threads, DecodeScratch& scratch) const;

  // Without a reference; all of these throw invalid_argument for a delta.

  /// All elements; `out` has exactly their bytes. A lossy body is decoded by one thread and needs
  /// some 20 bytes a selected element meanwhile.
  void decode(std::span<std::uint8_t> out, int threads, DecodeScratch& scratch) const;
  /// Adds all elements to sums, as the rule says.
  void add_to(std::span<std::uint8_t> sums, const Accumulation& rule, int threads,
              DecodeScratch& scratch) const;
  /// All elements in place of what `tensor` held; its memory is asked for once the head is known to
  /// be sound, of a lossy body all of it.
  void restore(Tensor& tensor, int threads, DecodeScratch& scratch) const;
  /// Does the same without clearing the memory first, which saves up to a third of the time.
  void restore(Buffer& elements, int threads, DecodeScratch& scratch) const;
  /// Elements first .. last - 1, which must be within the budget; of a lossy body, which is decoded
  /// whole, all elements.
  std::vector<std::uint8_t> range(std::uint64_t first, std::uint64_t last,
                                  std::uint64_t budget) const;

  /// `budget` holds what side information takes.
  TensorInfo describe(std::uint64_t compressed_bytes, std::uint64_t budget) const;

 private:
  template <typename Vector>
  void restore_elements(Vector& elements, int threads, DecodeScratch& scratch) const;

  std::variant<frame::TensorBody, lossy::Body, delta::Body> body_;
  bool verify_;
};

/// Holds the lines of a tensor's view against the budget, for calls that do not hold its elements
/// against it (`limit`); to be called before a TensorDecoder is made.
void check_view(const frame::TensorBody& body, std::uint64_t budget);

TensorInfo describe(const frame::TensorBody& body);
TensorInfo describe(const lossy::Body& body);
TensorInfo describe(const delta::Body& body);

}  // namespace gradwire::api
