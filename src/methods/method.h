// The interface of a lossy method. docs/internals/architecture.md shows how to add one.
#pragma once

#include <memory>

#include "exchange/lossy/work.h"
#include "gradwire/lossy.h"
#include "gradwire/methods.h"
#include "methods/spec.h"

namespace gradwire::lossy {

enum class Use : std::uint8_t {
  training,  ///< an all-reduce
  reduce_scatter,
  all_gather,
  files,
  deltas,
  gossip,
  pipelines,
};

/// A Pipeline::caveat.
inline constexpr std::string_view kMeantForSgd =
    "this method is meant for SGD and can lose accuracy with Adam; there, use qsgd";

/// A method with its parameter values, on one rank.
class LossyMethod {
 public:
  explicit LossyMethod(Pipeline pipeline);
  virtual ~LossyMethod() = default;
  LossyMethod(const LossyMethod&) = delete;
  LossyMethod(LossyMethod&&) = delete;
  LossyMethod& operator=(const LossyMethod&) = delete;
  LossyMethod& operator=(LossyMethod&&) = delete;

  const Pipeline& pipeline() const noexcept { return pipeline_; }
  TensorCoder make_coder(const LossyTensor& tensor, unsigned rank, unsigned world) const;
  /// A tensor's share of LossyState::saved_bound.
  std::uint64_t saved_bound(const LossyTensor& tensor) const;

  virtual bool supports(Use use) const {
    // Only where all ranks get the same mean can each keep a shard of it.
    return use == Use::training || (use == Use::reduce_scatter && resync_interval() == 0);
  }
  /// Fills in all but the first stage, the operations and `is_experimental`. The default takes the
  /// state per element from the pipeline.
  virtual void declare(SpecInfo& info) const;
  /// Whether tensors of this shape are sent losslessly in every step.
  virtual bool is_exempt(std::span<const std::uint64_t> shape) const {
    return pipeline_.is_dense(shape);
  }
  /// The floats that a step sends uncoded in place of a tensor that is not exempt.
  virtual std::uint64_t factor_values(std::span<const std::uint64_t> /*shape*/) const { return 0; }
  /// The pipeline of a tensor that is not exempt.
  virtual Pipeline pipeline_for(std::span<const std::uint64_t> /*shape*/) const {
    return pipeline_;
  }
  /// Called once before training. Costly set-up belongs here, because specs are parsed often.
  virtual void prepare(unsigned /*world*/) {}
  /// Lowers the warm-up's densities until a rank sends fewer than `plain_bits` per element. It
  /// applies to the coders that are made afterwards.
  void limit_warm_up(double plain_bits, unsigned world);
  /// The most bits per element that a rank sends at a density, or 0 if the method cannot tell.
  virtual double most_bits(double /*density*/, unsigned /*world*/) const { return 0; }
  /// Called once per bucket. The method outlives the result.
  virtual exchange::ExchangeFactory plan(const exchange::LossyLayout& layout) {
    return exchange::plan_gather(layout);
  }

  /// Whether exchange::plan_scatter can serve it. A reduce-scatter is otherwise an all-reduce.
  virtual bool scatters() const { return false; }
  /// Whether the ranks of a node may each code a slice of a tensor's rows; see LocalGroup.
  virtual bool works_on_slices() const { return false; }
  /// Whether every rank receives every message, so that traffic grows with the world size.
  virtual bool gathers(unsigned /*world*/) const { return false; }

  /// State for checkpoints that belongs to no tensor and is the same on all ranks.
  virtual ByteSpan shared_state() const noexcept { return {}; }
  /// Changes nothing if it throws.
  virtual void load_shared_state(ByteSpan bytes) { ByteReader(bytes).expect_end("method state"); }
  /// Lines that describe the shared state, for LossyBucket::agreement.
  virtual std::string agreement() const { return {}; }

  /// For Use::deltas: the largest absolute error of an element.
  virtual double error_bound() const { return 0; }

  virtual std::unique_ptr<TensorState> make_state(const LossyTensor& /*tensor*/) const {
    return nullptr;
  }
  /// Switches a tensor to this method from another candidate of the same policy.
  virtual void adopt(TensorCoder& coder) const { coder.set_stages(pipeline_); }

  /// A method that has shared state or overrides what follows cannot be named in a rule.
  virtual bool spans_model() const { return false; }
  virtual void end_step(std::uint64_t /*step*/, bool /*applied*/) {}
  // For LossyState::plan, warning and resync_interval.
  virtual std::optional<std::string> chosen_spec(std::string_view /*name*/) const { return {}; }
  virtual std::string warning() const { return std::string(pipeline_.caveat); }
  virtual std::uint64_t resync_interval() const { return 0; }

 private:
  Pipeline pipeline_;
};

using MethodPtr = std::unique_ptr<LossyMethod>;

/// The method's `plan`. Where that would send more than a lossless all-reduce does for the tensors
/// that it leaves uncompressed, those take such an all-reduce of their own.
exchange::ExchangeFactory plan_with_exempt(LossyMethod& method,
                                           const exchange::LossyLayout& layout);

enum class Aggregation : std::uint8_t {
  gather,    ///< every rank receives, decodes and adds all messages
  two_shot,  ///< each shard's owner adds it and sends the mean
  smaller,   ///< whichever of the two sends fewer bytes at the world size
};

/// `way`. In training a fallback of `gather` becomes `smaller`.
Aggregation read_aggregation(Spec& spec, Spec::Text fallback = "gather");

/// A method that consists of a pipeline, for training and files. Also reads `dense_below`,
/// `dense_vectors`, `start` and `nan`.
MethodPtr from_pipeline(Spec& spec, Pipeline pipeline, Aggregation aggregation);
/// The same, and reads `way` if the pipeline has a `select`, whose means do not depend on it.
/// Other pipelines gather.
MethodPtr from_pipeline(Spec& spec, Pipeline pipeline);

/// A training method with its own exchange and no state besides error feedback.
MethodPtr with_exchange(Pipeline pipeline, exchange::ExchangeFactory start);

/// One of the selectors of lossy/select.
SelectFunction selector(const SelectOptions& options);

}  // namespace gradwire::lossy
