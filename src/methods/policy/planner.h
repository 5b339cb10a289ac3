// The policy "auto" for lossless exchanges: whether to compress each tensor, and in how many
// partitions. With a lossy method, pass "auto(method=...)" to LossyState instead.
#pragma once

#include <array>
#include <string>
#include <string_view>

#include "gradwire/exchange.h"
#include "gradwire/lossy.h"

namespace gradwire {

/// Seconds of one step on one rank.
struct StepTimes {
  double step_s = 0;      ///< since the end of the previous step; 0 if unknown
  double exchange_s = 0;  ///< with an exchange in flight
  double wait_s = 0;      ///< the same, without encoding and decoding
  double exposed_s = 0;   ///< since the last bucket was ready
  double last_s = 0;      ///< the last bucket's part of exchange_s
};

struct PolicyStatus {
  bool is_measuring = false;  ///< the next step is timed
  double policy_s = 0;        ///< spent on estimates and decisions so far
  // The rest is set by "auto" only.
  std::uint64_t decisions = 0;
  std::string spec;  ///< in use between measurements, for most of the compressed bytes
  std::string reason;
  std::string summary;  ///< a log line about the last decision
  double predicted_step_s = 0;
};

namespace lossy {
PolicyStatus policy_status(const LossyState& state);
}

/// The function of ExchangeBucket that moves a bucket.
enum class Route : std::uint8_t { two_shot, gather_merge, reduce_scatter, all_gather };

/// The same on all ranks.
struct PlannerOptions {
  /// What messages call the candidates 0, 1 and 2.
  std::array<std::string, 3> names{"none", "lossless(level=0)", "lossless(level=2)"};
  unsigned world = 2;
  std::uint64_t every = 2000;  ///< steps between measurements; 0: measure once
  std::size_t guess = 0;       ///< if not 0, a candidate for the three steps before the first one
  double message_s = 1e-4;     ///< the transport's cost per message
  double piece_bytes = 1U << 20U;  ///< the largest partition; 0: do not plan partitions
  bool plans_tensors = true;       ///< false: all tensors get the main candidate, in one partition
};

/// Each rank has one and makes the same calls. In each step: `observe` every bucket if
/// `wants_gradients`, exchange it as `assign` says, then `end_step` with the combined `numbers`.
class Planner {
 public:
  /// `threads`: that code on this rank. Throws Error(invalid_argument).
  explicit Planner(const PlannerOptions& options, unsigned threads = 1);
  ~Planner();
  Planner(const Planner&) = delete;
  Planner& operator=(const Planner&) = delete;
  Planner(Planner&& other) noexcept;
  Planner& operator=(Planner&& other) noexcept;

  /// The candidates: stored, level 0 and level 2.
  static std::vector<CompressOptions> codings();

  /// This step's main candidate. With 0 nothing is compressed, so a plain collective will do.
  std::size_t candidate() const;
  /// Sets `partitions`, and `group` to `first_group` plus the candidate, of the tensors of group 0.
  /// `bucket` is a name that is the same on all ranks.
  void assign(std::string_view bucket, std::span<BucketTensor> tensors,
              std::uint32_t first_group) const;

  bool wants_gradients() const;
  /// Times the candidates on samples. Throws Error(invalid_argument) if `data` is too short.
  void observe(std::string_view bucket, DType dtype, const std::vector<BucketTensor>& tensors,
               std::span<const std::uint8_t> data, Route route);

  bool decides() const;
  /// To be combined over all ranks by elementwise maximum. Empty unless this step `decides`.
  std::vector<std::int64_t> numbers() const;
  /// Throws Error(corrupt) for numbers that no ranks can have given.
  void end_step(const StepTimes& times, std::span<const std::int64_t> combined);
  /// In place of `end_step`. A measurement in progress starts again.
  void fail_step();

  PolicyStatus status() const;
  /// Empty before the first decision. One byte stands for that candidate in all tensors.
  std::vector<std::uint8_t> save() const;
  /// Throws Error(truncated | corrupt), changing nothing.
  void load(std::span<const std::uint8_t> bytes);

 private:
  struct State;
  std::unique_ptr<State> state_;
};

}  // namespace gradwire
