// Reuse of a plan and its tables across the gradients of one parameter.
// In: successive tensors, usually of one shape and distribution.
// Out: self-contained bodies; the decoder keeps no state.
// Assumes: one thread at a time uses a cache. Nothing is assumed of the data.
#pragma once

#include <memory>

#include "lossless/tensor_encoder.h"

namespace gradwire::lossless {

/// Holds modes and code tables, 1 to 3 KiB for a matrix. Scales, signs and all-zero rows and
/// columns change with the batch, so they are fitted to each tensor and are not kept.
class PlanCache {
 public:
  /// A plan is replaced after this many reuses, because a better one may have become possible.
  static constexpr unsigned kMaxReuses = 63;

  /// Consecutive bodies, up to the latest, that were written without planning.
  unsigned reuses() const noexcept { return reuses_; }

 private:
  friend void encode_cached(const TensorView& tensor, const CompressOptions& options,
                            PlanCache& cache, EncoderMemory& memory, Bytes& out);

  bool matches(const TensorView& tensor, const CompressOptions& options) const;
  /// Returns false, and appends nothing, if the plan does not fit the tensor.
  template <typename Word>
  bool reuse(const TensorView& tensor, const CompressOptions& options, EncoderMemory& memory,
             Bytes& out);
  template <typename Word>
  void replan(const TensorView& tensor, const CompressOptions& options, EncoderMemory& memory,
              Bytes& out);

  std::unique_ptr<Plan> plan_;
  CompressOptions options_;
  unsigned reuses_ = 0;
  // Of the tensor that the plan was made for:
  double bytes_per_nonzero_ = 0;
  std::int32_t magnitude_ = 0;  ///< mean log2 |x| in sixteenths, if the plan has no scales
};

/// Appends an in-archive body of at most encoded_bound() bytes, as encode_tensor does, but skips
/// planning, counting and table construction while the cached plan fits. The bytes depend on the
/// earlier tensors; the decoded values never do. Level 0, the stored coder, `dhuff`, `hhuff`,
/// tensors under 8 KiB and dtypes without a float pipeline bypass the cache.
void encode_cached(const TensorView& tensor, const CompressOptions& options, PlanCache& cache,
                   EncoderMemory& memory, Bytes& out);

}  // namespace gradwire::lossless
