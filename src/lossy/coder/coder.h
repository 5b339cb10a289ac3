// One parameter's lossy coding over the steps of a training: feedback, selection, values, body.
// In: its gradient of each step.
// Out: the body that is sent, and in the end what is kept of the rest.
// Assumes: a caller keeps one coder a parameter and rank, keyed by a name that lasts. Only
// `encode_part` and `encode_mean` may run on several threads of a team at once, for different
// parts.
#pragma once

#include <array>
#include <memory>
#include <optional>
#include <string>

#include "gradwire/lossy.h"
#include "lossy/coder/pipeline.h"
#include "lossy/transform/rotation.h"

namespace gradwire::lossy {

/// One rank's body in a sum over ranks.
struct SumTerm {
  bool is_decoded = false;  ///< `decoded` holds it; otherwise `symbols`
  BodySymbols symbols;
  Selected decoded;
};

class CoderTeam;

/// Scratch that coders of one thread share; keeps its capacity. Exchanges of several buckets
/// interleave, so it carries nothing from one call of an exchange to the next.
struct CoderMemory {
  CodeMemory codes;
  BodyMemory body;
  SelectScratch select;
  Coded coded;
  std::vector<float> gathered;
  lossless::EncoderMemory exact;
  DecodeMemory decode;
  Selected decoded;
  std::array<SumTerm, 4> terms;
  std::vector<float> sum, magnitudes;
  std::vector<float> widened;  ///< a gradient that cannot be read in place as f32
  Bytes encoded;
  /// Buffers that an exchange moves out while it runs and returns when it has finished.
  std::vector<std::vector<std::int32_t>> spare_words;
  std::vector<Bytes> spare_payloads;
  CoderTeam* team = nullptr;  ///< null: there are no further threads
};

/// What a step knows beside the gradient.
struct CoderStep {
  std::uint64_t step = 0;        ///< from 0, the same on all ranks
  std::optional<double> keep{};  ///< in place of the pipeline's
  feedback::StepFacts facts{};
  double link_bytes_per_s = 0;  ///< see write_packed
};

/// A method's own state for one tensor, such as PowerSGD's warm start. It is the same on all ranks,
/// and is committed, discarded and saved together with the error feedback.
class TensorState {
 public:
  virtual ~TensorState() = default;
  virtual std::unique_ptr<TensorState> clone() const = 0;
  /// Whether a step awaits `commit` or `discard`.
  virtual bool is_pending() const noexcept = 0;
  virtual void commit(feedback::Feedback& feedback) = 0;
  virtual void discard() noexcept = 0;
  virtual Bytes save() const = 0;
  /// The largest size of `save()` in any step; override it if the size varies.
  virtual std::uint64_t saved_bound() const { return save().size(); }
  virtual void load(ByteSpan bytes) = 0;
};

/// Appends a lossless body of floats that `dtype` holds exactly.
BodyBytes encode_exact(std::span<const float> gradient, std::span<const std::uint64_t> shape,
                       DType dtype, frame::BodyEnd end, CoderMemory& memory, Bytes& out);

/// One tensor's pipeline and its state.
class TensorCoder {
 public:
  /// For a parameter of this shape. `rank` of `world` makes draws that differ by rank where they
  /// have to.
  TensorCoder(const Pipeline& pipeline, std::string name, std::vector<std::uint64_t> shape,
              unsigned rank, unsigned world, std::unique_ptr<TensorState> method_state = {});
  TensorCoder(TensorCoder&&) = default;
  TensorCoder& operator=(TensorCoder&&) = default;
  TensorCoder clone() const;

  /// Whether the tensor goes exactly in this step.
  bool is_dense(std::uint64_t step) const noexcept;

  /// Appends the body of what is sent of a gradient; `dtype` is that of the tensor. What is not
  /// sent is kept once `commit` is called. With a dense step, or where a gradient that is not
  /// finite may pass, the body is an exact one. Throws invalid_argument, which names the tensor and
  /// the element, for a gradient that is not finite; the state is then as it was.
  BodyBytes encode(std::span<const float> gradient, DType dtype, const CoderStep& step,
                   frame::BodyEnd end, CoderMemory& memory, Bytes& out);
  // In parts, for methods that send every element (docs/spec/exchange-protocol.md 9.2):
  // `begin_parts`, then each part once, in any order.

  /// A run of a tensor's elements.
  struct Range {
    std::size_t first = 0, n = 0;
  };
  /// Takes the whole gradient over, where there is feedback; without, it is looked at part by part.
  /// `owned`: the parts whose sums this rank makes; what it keeps of sums of others goes with its
  /// own gradient. Throws as encode does.
  void begin_parts(std::span<const float> gradient, const CoderStep& step,
                   std::span<const Range> owned, CoderMemory& memory);
  /// Appends the body of a part, as of a tensor of one dimension. `gradient` is the part's own.
  BodyBytes encode_part(const Range& part, std::span<const float> gradient, DType dtype,
                        const CoderStep& step, CoderMemory& memory, Bytes& out);
  /// Appends the body of the mean of a part that this rank owns, and with `server_feedback` keeps
  /// what it lacks.
  BodyBytes encode_mean(const Range& part, std::span<const float> mean, DType dtype,
                        const CoderStep& step, CoderMemory& memory, Bytes& out);

  /// How a part is rotated before it is coded; not at all where it goes exactly.
  std::optional<Rotation> rotation_of(const Range& part, const CoderStep& step) const;

  // Summed as they are: `take`, for sparse ones `choose`, then what was sent, decoded.

  /// The values to send from. `gradient` itself without feedback. Throws as encode does.
  std::span<const float> take(std::span<const float> gradient, const CoderStep& step);
  /// The same in parts: `begin_taking` with the whole gradient, then each part once.
  void begin_taking(std::span<const float> gradient, const CoderStep& step);
  std::span<const float> take(const Range& part, std::span<const float> gradient) {
    return feedback_.add(part.first, gradient);
  }
  /// The same once more, in the same step.
  std::span<const float> values(std::span<const float> gradient) const noexcept {
    return has_feedback() ? feedback_.error() : gradient;
  }
  bool has_feedback() const noexcept {
    return feedback_.options().kind != feedback::FeedbackKind::none;
  }
  /// The elements that the pipeline selects of them, ascending.
  std::span<const std::uint32_t> choose(std::span<const float> values, const CoderStep& step,
                                        CoderMemory& memory);
  std::span<const std::uint32_t> chosen() const noexcept { return sent_; }
  /// Takes elements, ascending, that another rank has chosen.
  void set_chosen(std::span<const std::uint32_t> indices) {
    sent_.assign(indices.begin(), indices.end());
  }
  /// Those elements of the values; scaled, where the pipeline says so.
  std::span<const float> chosen_values(std::span<const float> values, CoderMemory& memory) const;
  /// Those of a part, of which `gradient` is.
  std::span<const float> values(const Range& part, std::span<const float> gradient) const noexcept {
    return has_feedback() ? feedback_.error().subspan(part.first, part.n) : gradient;
  }
  /// What receivers decode of the elements from `first` on; with feedback only, each element once.
  void note_sent(std::size_t first, std::span<const float> decoded);
  /// What receivers decode of the chosen elements.
  void note_chosen_sent(std::span<const float> decoded);
  /// `encode` without the body: returns what receivers would decode of the `chosen` elements.
  /// Always throws for a gradient that is not finite.
  std::span<const float> select_rounded(std::span<const float> gradient, const CoderStep& step,
                                        CoderMemory& memory);
  /// For draws of a step: shared by ranks, or this rank's own.
  std::uint64_t seed_of(std::uint64_t step, bool shared) const noexcept;
  /// Throws for a gradient that is not finite. `first`: the element of the tensor it begins at.
  [[noreturn]] void refuse(std::span<const float> gradient, std::size_t first) const;

  /// What was encoded has reached all ranks: it is taken from what is kept. Without it, all is
  /// kept, the gradient included. The next `encode` does it by itself.
  void commit();
  /// Nothing was received: the gradient stays in what is kept.
  void discard() noexcept;

  /// To be called with the mean of a tensor that went exactly: momentum, where the pipeline has its
  /// own. In place. The momentum is kept once `commit` is called, so that all ranks keep the same;
  /// where it is not finite, that of the step before is.
  void finish_dense(std::span<float> mean);

  Bytes save() const;
  void save(const ByteSink& sink) const;
  /// Throws as Feedback::load does, changing nothing.
  void load(ByteSpan bytes);
  /// Takes the state of a coder of the same tensor; both are between steps.
  void copy_state(const TensorCoder& from);
  /// Replaces the residuals by the sums of those of `old`, which may be empty.
  void inherit(std::span<const TensorCoder> old);
  /// See LossyState.
  std::span<const float> array(LossyArray kind) const noexcept;
  std::span<float> writable_array(LossyArray kind);
  void adjust(const feedback::Adjustment& adjustment) noexcept { feedback_.adjust(adjustment); }
  /// Takes over another pipeline's selection and value coding, between steps. The state stays.
  void set_stages(const Pipeline& from);

  const std::string& name() const noexcept { return name_; }
  std::span<const std::uint64_t> shape() const noexcept { return shape_; }
  std::size_t elements() const noexcept { return feedback_.elements(); }
  /// Whether it goes exactly in all steps.
  bool is_exact() const noexcept { return pipeline_.is_dense(shape_); }
  /// Elements that a step should send.
  std::size_t asked(const CoderStep& step) const noexcept;
  /// An estimate of the steps that a gradient waits in the residual; the same on all ranks.
  double delay(const CoderStep& step) const noexcept;
  const feedback::Feedback& state() const noexcept { return feedback_; }
  const Pipeline& pipeline() const noexcept { return pipeline_; }
  TensorState* method_state() noexcept { return method_state_.get(); }

 private:
  enum class Pending : std::uint8_t { nothing, all, some };

  TensorCoder(const TensorCoder&) = default;  // shares method_state_; see clone

  void select_elements(std::span<const float> values, const CoderStep& step, CoderMemory& memory);
  void select_and_code(std::span<const float> values, const CoderStep& step, CoderMemory& memory);
  void note_some_sent(const Coded& coded);
  void note_all_sent(const Coded& coded);
  feedback::StepFacts facts_of(const CoderStep& step) const noexcept;
  float error_ratio(const CoderStep& step) const noexcept;
  BodyBytes write_part(const Range& part, DType dtype, const CoderStep& step, std::uint64_t seed,
                       std::span<const float> values, CoderMemory& memory, Bytes& out);
  std::span<const float> rotate_part(const Range& part, const CoderStep& step,
                                     std::span<const float> values, CoderMemory& memory) const;
  std::span<const float> restore_part(const Range& part, const CoderStep& step,
                                      CoderMemory& memory) const;

  Pipeline pipeline_;
  std::string name_;
  std::vector<std::uint64_t> shape_;
  unsigned rank_, world_;
  std::uint64_t name_hash_;
  feedback::Feedback feedback_;
  SidcoState sidco_;
  std::vector<float> dense_momentum_, next_momentum_;  ///< of exact means; the step's
  std::vector<float> server_error_;  ///< of means that this rank has sent, one an element or none
  std::vector<Range> server_pending_;
  std::vector<float> next_server_error_;  ///< of those ranges, concatenated
  std::shared_ptr<TensorState> method_state_;
  Pending pending_ = Pending::nothing;
  bool goes_exactly_ = false;    ///< in this step, in parts: its gradient is not finite
  Indices sent_;                 ///< of the last step
  std::vector<float> values_;    ///< what receivers decode of them
  std::vector<float> rescaled_;  ///< see SelectRequest
};

}  // namespace gradwire::lossy
