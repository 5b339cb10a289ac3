// Lossy methods: on tensors and files, and between ranks. A method is named by a spec string, such
// as "dgc(keep=0.001)"; gradwire/methods.h lists them with their parameters.
#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "gradwire/compress.h"
#include "gradwire/exchange.h"

namespace gradwire {

namespace exchange {
struct LossyParameters;  // of the library itself
struct NodeStages;
}  // namespace exchange

/// True for a spec that names a lossy method, whatever its parameters, or has a rule that does;
/// false for "lossless", "none" and unknown names.
bool is_lossy_method(std::string_view spec) noexcept;

/// The spec with its keys in order and the defaults of training left out. Files have other
/// defaults, so pass them the spec itself. Throws Error(invalid_argument) for a spec that names no
/// lossy method or has parameters that are unknown, missing, out of range, or do not compose.
std::string canonical_method(std::string_view spec);

// --- tensors and files -----------------------------------------------------------------

/// What a tensor lost, and where its bytes went.
struct LossyReport {
  std::uint64_t elements = 0;
  std::uint64_t selected = 0;     ///< elements that are sent; all of an exact tensor
  std::uint64_t index_bytes = 0;  ///< that say which
  std::uint64_t value_bytes = 0;  ///< of their values, scales included
  double relative_l2 = 0;         ///< norm of the error / norm of the tensor; 0 for zeros
  double largest_error = 0;       ///< of an element, absolute
  double sign_agreement = 1;      ///< share of the elements that are not 0 whose sign is kept
  double norm = 0;                ///< of the tensor's finite elements; 0 for other dtypes
  std::uint64_t nonzero = 0;      ///< elements that are not 0; 0 for other dtypes

  /// Makes this the report of two tensors, or of all those of a file.
  void add(const LossyReport& other) noexcept;
};

/// Compress one tensor (f32, bf16, f16) by a lossy method into one frame, as the first step of a
/// training with one rank would send it: some tensors go exactly, such as those of one dimension
/// where the method has dense_vectors=true, and then the frame is an exact one. `decompress` gives
/// the decoded values. `name` is what random draws depend on. Throws Error(invalid_argument) as
/// canonical_method does, for another dtype, and for NaN or infinity unless the method passes them
/// on.
std::vector<std::uint8_t> compress_lossy(const TensorView& tensor, std::string_view spec,
                                         std::string_view name = {}, LossyReport* report = nullptr,
                                         bool checksum = true);

// --- between ranks ---------------------------------------------------------------------

/// A parameter in a bucket.
struct LossyTensor {
  std::string name;                  ///< unique in the model; lasts over steps and restarts
  std::vector<std::uint64_t> shape;  ///< in memory order
  bool exact = false;                ///< is always sent losslessly, and not clipped by `clip`
};

/// How one tensor's step departs from the spec; the same on all ranks.
struct LossyAdjustment {
  /// The gradient is a further micro-batch of the last optimizer step: momentum and residual do not
  /// decay again.
  bool accumulates = false;
  std::optional<float> momentum = {};  ///< replaces the method's; at least 0 and below 1
  bool nesterov = false;               ///< turns Nesterov momentum on
  /// LossyState::undo may follow. That takes a copy of the tensor's state until the step ends,
  /// unless the gradient is zero and there is neither momentum nor decay.
  bool may_be_undone = false;
};

/// How long a tensor's gradients wait in the error-feedback state. Momentum delays them further,
/// which costs accuracy; see docs/guide/lossy.md, "Delay compensation".
struct LossyDelay {
  std::string name;
  double steps = 0;
  bool compensate = false;  ///< the optimizer should shorten its momentum; otherwise only warn
};

/// A part of a tensor's state that has one f32 per element.
enum class LossyArray : std::uint8_t {
  residual,       ///< what this rank has not sent yet
  momentum,       ///< of this rank's gradients (dgc)
  mean_residual,  ///< what this rank has not sent of the means that it owns (server_feedback)
  mean_momentum,  ///< of means that were sent losslessly (dgc); the same on all ranks
};

/// What one rank keeps of a model's parameters between steps, keyed by their names: errors,
/// momenta, learned thresholds. Buckets of any cut refer to it.
///
/// A training loop exchanges every bucket, calls `end_step`, and shows `warning` to its user. It
/// must also make sure that `momentum` is applied only once. docs/reference/api.md has the details.
///
/// Different buckets of a state may run on different threads, whose calls then take turns. Call
/// `end_step`, `save`, `load`, `forget_tensors`, the array views and the functions of a learned
/// method between steps, when no other thread uses the state.
///
/// Buckets stay valid when their state is moved. The moved-from object may only be assigned to or
/// destroyed. Assigning to a state invalidates its buckets, whereas `load` keeps them valid.
class LossyState {
 public:
  /// Further lines of `spec` are rules: a spec and the names of the tensors that use it, separated
  /// by tabs, as in "qsgd\ntopk\tembedding". With rules, any of the specs may be "lossless".
  /// A name may be a pattern with `*`, `?`, `[abc]` and `a|b`, and the first rule that matches
  /// holds. Blank lines and the blanks around a field are ignored.
  /// Throws Error(invalid_argument) as canonical_method does.
  /// `threads`, 1 to 1024, code the tensors of this state's buckets, the caller's among them. Each
  /// has its own scratch. Messages, results and state do not depend on their number.
  LossyState(std::string_view spec, unsigned rank, unsigned world, int threads = 1);
  ~LossyState();
  LossyState(LossyState&&) noexcept;
  LossyState& operator=(LossyState&&) noexcept;

  const std::string& spec() const noexcept;  ///< canonical
  std::uint64_t step() const noexcept;       ///< steps that have ended
  /// Ends a step. `applied`: the means were used on all ranks. Otherwise what was sent stays in
  /// what is kept, so that nothing is lost: the gradients of that step go with those of the next.
  void end_step(bool applied);
  /// All parameters' state and the number of steps.
  std::vector<std::uint8_t> save() const;
  /// The same bytes in consecutive pieces, each valid during its call. The state is not copied.
  void save(const std::function<void(std::span<const std::uint8_t>)>& sink) const;
  /// Replaces the state. Throws, changing nothing, Error(invalid_argument) for another spec, rank
  /// or world size, and Error(unsupported | truncated | corrupt | limit) for damaged bytes. States
  /// of releases up to 0.8 have no checksum, so damage to their values can go unnoticed. Parameters
  /// get their state when a bucket names them; a shape that differs is refused then. A state of
  /// a release up to 0.17 brings that release's defaults with it.
  void load(std::span<const std::uint8_t> bytes);
  /// The state of a rank of a new number of ranks from those of all ranks of the old one, in order:
  /// the mean over ranks of what is kept, which is the pending update, stays what it was.
  static std::vector<std::uint8_t> merge(std::span<const std::vector<std::uint8_t>> old,
                                         unsigned rank, unsigned world);

  /// The same from only those states that this rank inherits: of the old ranks rank, rank + world,
  /// and so on. If there is no such rank, `old` is any one state, for what all ranks share.
  static std::vector<std::uint8_t> inherit(std::span<const std::vector<std::uint8_t>> old,
                                           unsigned rank, unsigned world);
  /// The state for a rank whose own is lost, from any other rank's: its residuals are zero.
  static std::vector<std::uint8_t> without_residuals(std::span<const std::uint8_t> saved,
                                                     unsigned rank, unsigned world);
  /// What this state can `load` of one that any rank of any world has saved for other tensors: the
  /// step, and what belongs to no single tensor.
  std::vector<std::uint8_t> without_tensors(std::span<const std::uint8_t> saved) const;
  /// An upper bound on the size of `save()` for these tensors, not counting `network()`. It does
  /// not depend on the step or the ranks.
  std::uint64_t saved_bound(std::span<const LossyTensor> tensors) const;

  /// Who applies a tensor's momentum. If false, the optimizer does, as in dense training. If true
  /// (dgc, lgc), the method does: pass SGD's momentum to `adjust` before every step, and run SGD
  /// without it. A loop that passes none keeps its optimizer's, unless the spec names a momentum.
  bool has_momentum(std::string_view name) const;
  /// The momentum that a tensor's mean includes unless `adjust` replaces it: 0, unless the spec
  /// names one. An optimizer that adds its own momentum to that can diverge.
  float momentum(std::string_view name) const;
  /// The delayed tensors of this step, between its exchanges and `end_step`; the same on all ranks.
  /// `keep` is that of LossyStep. A method shortens its own momentum by itself.
  std::vector<LossyDelay> delays(std::optional<double> keep = {}) const;
  /// Holds until `end_step`. Ignores a name that is in no bucket, or has no elements. Throws
  /// Error(invalid_argument) for a momentum out of range.
  void adjust(std::string_view name, const LossyAdjustment& adjustment);
  /// Before `end_step`, takes this step back for one tensor, such as one that no rank has used. It
  /// must have been adjusted with `may_be_undone`. Ignores names as `adjust` does.
  void undo(std::string_view name);
  /// Copies one tensor's state, to back it up or roll it back, while that tensor is between steps.
  /// Ignores names as `adjust` does. Throws Error(invalid_argument) for another spec or shape.
  void copy_tensor(const LossyState& from, std::string_view name);

  /// Whether a LocalGroup may cut this tensor into so many slices. It may if the method selects the
  /// same elements then, or selects none.
  bool can_slice(const LossyTensor& tensor, unsigned slices) const;
  /// Whether the next step sends this tensor unchanged, whatever its values are; `clip` may not.
  bool is_lossless(const LossyTensor& tensor) const;
  /// The values that a step after `start` sends without compressing them: all elements of an exempt
  /// tensor, the factors of a low-rank method, and otherwise none.
  std::uint64_t uncompressed_values(const LossyTensor& tensor) const;
  /// Drops the state of all tensors. No bucket of this state may be used afterwards.
  void forget_tensors();
  /// Creates a tensor's state, as the first bucket that names it does, and throws as that does.
  void add_tensor(const LossyTensor& tensor);
  /// A view of a tensor's array between steps, valid until the next step, `load` or `copy_tensor`.
  /// Empty for an unknown name, and if the method has no such array or has not used it yet.
  std::span<const float> array(std::string_view name, LossyArray kind);
  /// The same to write finite values to. An array that has not been used yet is created, as zeros.
  std::span<float> writable_array(std::string_view name, LossyArray kind);

  /// Each tensor's name and the spec that rules or a policy give it for the next step.
  std::vector<std::pair<std::string, std::string>> plan() const;
  /// One line with a remedy for each of these problems, and empty if there is none:
  /// - A policy cannot meet its target, or a method needs another optimizer or learning rate.
  /// - The spec compresses little of the buckets' tensors, as with one flat buffer.
  /// - A name has been exchanged twice since the last `end_step`, or by two buckets in any step.
  ///
  /// Check it after every step. `with_adam`: the optimizer is, or may be, Adam or a variant of it.
  std::string warning(bool with_adam = true) const;
  /// Whether the method has state that belongs to no single tensor, as policies and lgc do.
  bool spans_model() const;
  /// True if "auto" has turned compression off for the next step and no residual is due. All ranks
  /// may then use plain all-reduces in place of the buckets, and pass their time to `note_plain`.
  bool is_plain() const;
  void note_plain(double seconds);
  /// 0 if all ranks get the same means. Otherwise (sgc) replicas drift: whenever `end_step(true)`
  /// makes `step()` a multiple of this, the caller should average the parameters.
  std::uint64_t resync_interval() const;

  // "lgc" trains its network by itself. A program needs these only to read or replace that network.

  /// Codes go by this network from now on (docs/spec/exchange-protocol.md 9.4): to be called
  /// on all ranks, between steps. Throws Error(corrupt | truncated | unsupported | limit) for bytes
  /// that are none, Error(invalid_argument) where the method has no network; nothing is changed
  /// then.
  void set_network(std::span<const std::uint8_t> bytes);
  /// Empty if there is none. In a LocalGroup, only the ranks that code receive the trained one.
  std::span<const std::uint8_t> network() const noexcept;

 private:
  friend class LossyBucket;
  friend struct exchange::LossyParameters;
  std::unique_ptr<exchange::LossyParameters> state_;
};

/// What a step knows beside the gradients.
struct LossyStep {
  std::optional<double> keep = {};  ///< in place of the method's schedule; alike on all ranks
  float learning_rate_ratio = 1;    ///< last step's rate / this one's
  std::optional<double> gradient_norm = {};  ///< for `clip`, in place of each tensor's own norm
  /// Measured bandwidth of this rank's link, or 0 if unknown (smallest messages). On a fast link a
  /// cheaper coding is used. It never changes decoded values, and ranks need not agree on it.
  /// The choice assumes one core of a 2 GHz Xeon; divide the bandwidth by how much faster you code.
  double link_bytes_per_s = 0;
};

/// Makes nodes the parties of a lossy mean: their ranks' gradients are summed first, uncompressed.
struct LocalGroup {
  unsigned rank = 0;                 ///< among all ranks
  std::vector<std::uint32_t> nodes;  ///< by rank, as in ExchangeOptions
  /// By tensor, which of a node's ranks codes it and keeps its residual, counted from 0 and below
  /// the size of the smallest node. A tensor must keep its number from step to step. A method with
  /// state for the whole model (LossyState::spans_model) needs 0 for all.
  std::vector<std::uint32_t> coders;

  /// In `coders`: the tensor's R rows are cut into `slices`, and the node's rank i codes those from
  /// R * i / slices on. Its state has the slice under the tensor's name. See LossyState::can_slice.
  static constexpr std::uint32_t kSliced = UINT32_MAX;
  unsigned slices = 1;
  /// The caller averages inside the node, as a device can. An all-reduce then takes and gives only
  /// the tensors and slices that this rank codes, one behind the other.
  bool is_summed = false;

  /// These are the `rank` and `world` for the LossyState. They throw Error(invalid_argument) unless
  /// `nodes` has an entry for `rank`.
  unsigned node() const;
  unsigned node_count() const;
};

/// What LossyBucket::take_mean has written to its buffer.
struct MeanPiece {
  /// The buffer starts with `count` ascending indices of type int64, and has their values from byte
  /// `values_at` on. Otherwise it has the `count` elements from `first` on.
  bool is_sparse = false;
  std::uint64_t first = 0;
  std::size_t count = 0, values_at = 0;
};

/// Lossy means of a bucket's tensors over all ranks. Tensors lie densely one behind the other.
/// A bucket runs one exchange at a time, and threads must not use that exchange concurrently.
class LossyBucket {
 public:
  /// `state` outlives the bucket. dtype f32, bf16 or f16. Throws Error(invalid_argument) for
  /// others, for shapes that cannot be, a name in two shapes, a name given twice, and one that is
  /// exact here and was not in the state, or the other way round.
  LossyBucket(LossyState& state, std::uint32_t index, DType dtype,
              std::vector<LossyTensor> tensors);
  /// The rank and world of `state` are this rank's node, counted in the order of the nodes' first
  /// ranks, and their number. Exchanges need a Multiplexer of all ranks. A group without `nodes`
  /// is none.
  LossyBucket(LossyState& state, std::uint32_t index, DType dtype, std::vector<LossyTensor> tensors,
              const LocalGroup& group);
  ~LossyBucket();
  LossyBucket(LossyBucket&&) noexcept;
  LossyBucket& operator=(LossyBucket&&) noexcept;

  std::uint64_t bytes() const noexcept;
  unsigned rank() const noexcept;
  unsigned world() const noexcept;
  /// The same among all ranks. With a LocalGroup, `rank` and `world` count nodes instead.
  unsigned group_rank() const noexcept;
  unsigned group_world() const noexcept;
  /// What all ranks must share before `reduce` with these facts, a line for each thing; a transport
  /// may compare it. It ends with `decisions`, on the ranks that have them.
  std::string agreement(const LossyStep& facts = {}) const;
  /// The lines that identify a policy's plan or a learned network, and are empty for other methods.
  /// In a LocalGroup only each node's first rank follows them, and the other ranks get nullopt.
  std::optional<std::string> decisions() const;
  /// Forgets what earlier steps have agreed on, after a step that failed; all ranks together.
  void reset();
  /// Starts the exchange of a step's gradients; in the end `data`, which must outlive it, holds the
  /// mean that all ranks have decoded, the same bits on each. A rank alone gets what it sends.
  std::unique_ptr<Exchange> reduce(std::span<std::uint8_t> data, std::uint32_t step,
                                   const LossyStep& facts = {});
  /// The same for the mean of one shard. `data` is cut into a shard of equal size for each rank (of
  /// the local group, if there is one), rank 0's first, regardless of the tensors' boundaries. In
  /// the end this rank's shard holds its mean, and the rest is unspecified. A failure may reach
  /// only some ranks.
  ///
  /// Quantizers send each shard to its owner, which does not quantize the mean again. With a local
  /// group that holds for those without error feedback on nodes of equal size, and `coders` is then
  /// not used. In all other cases, and with rules, this is `reduce`.
  ///
  /// Throws Error(invalid_argument) if the elements are no multiple of the ranks, and for a method
  /// whose means differ by rank (sgc).
  std::unique_ptr<Exchange> reduce_scatter(std::span<std::uint8_t> data, std::uint32_t step,
                                           const LossyStep& facts = {});
  /// After an all-reduce, the norm of each tensor's mean. With LocalGroup::is_summed it is that of
  /// what this rank codes, and so 0 for the others' tensors. It is valid until the next step, or
  /// until `take_mean` has given all.
  std::vector<double> mean_norms();

  // An all-reduce of a bucket that is not in host memory: `add` until all elements have come, then
  // `reduce_added`, then `take_mean` until it gives nothing. With error feedback the gradient goes
  // straight into the residuals, and a sparse mean stays sparse. A local group must be `is_summed`.

  /// Takes the next elements, which need not outlive the call. With `loss_scale` they are divided
  /// by it, and if some are then not finite, zeros take their place and the result is false. Throws
  /// Error(invalid_argument) for too many elements. A gradient that the method refuses fails the
  /// exchange instead, so that all ranks learn of it.
  bool add(DType dtype, std::span<const std::uint8_t> elements, const LossyStep& facts = {},
           std::optional<float> loss_scale = {});
  /// With `shards`, which has a number s for each tensor, rank r gets the tensor's s elements from
  /// r * s on, whichever rank codes them. The shards lie one behind the other, each padded to s. An
  /// s of 0 stands for the whole tensor.
  std::unique_ptr<Exchange> reduce_added(std::uint32_t step, const LossyStep& facts = {},
                                         std::span<const std::uint64_t> shards = {});
  /// Writes the next piece of the mean, in the bucket's dtype. Elements in no piece are zero.
  std::optional<MeanPiece> take_mean(std::span<std::uint8_t> buffer);

 private:
  friend struct exchange::NodeStages;
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire
