// One bucket's mean under dgc or topk, on a device and without any I/O. It has the bits of
// LossyBucket::reduce with exact selection, and of training::Pass around that.
//
// Each party sends its message to all others. Exact tensors take a
// lossless all-reduce, and so do all where that sends less. An attempt leaves the bucket as it was
// unless it succeeds on all parties, and a party that has coded its message keeps it for the next.
#pragma once

#include <map>

#include "device/exchange.h"
#include "device/sparse/rows.h"

namespace gradwire::device::sparse {

/// The mean of a tensor's earlier micro-batches; see training::Pass.
struct Carried {
  std::size_t tensor;  ///< in the bucket
  Elements values;
  bool has_overflowed;
};

// NOLINTBEGIN(readability-redundant-member-init): designated initializers may then omit them
struct BucketStep {
  /// The whole bucket. In a LocalGroup, only the tensors that this rank codes are read and written.
  Elements values;
  std::vector<Carried> carried = {};
  std::optional<double> loss_scale = {};
  double factor = 1;  ///< of the means
  LossyStep facts = {};
  bool refuses_exact = false;  ///< Exact tensors must be finite too.
  u32 number = 0;              ///< as in Request
};
// NOLINTEND(readability-redundant-member-init)

class Bucket final : public Schedule {
 public:
  explicit Bucket(std::shared_ptr<Memory> memory) : memory_(std::move(memory)) {}

  /// Call it between Loop::begin_bucket and Loop::end_bucket, once in each step. `plan` is a bucket
  /// of `state` without slices, and `position` this rank's in its node, or 0 without a LocalGroup.
  /// If it throws Error(limit) for a lack of memory, it may be called again.
  void begin(LossyState& state, const LossyBucket& plan, u32 position, const BucketStep& step);

  std::size_t workspace_bytes() const override { return workspace_bytes_; }
  std::optional<Move> next(Address workspace, Stream stream) override;
  bool check() override;

  // These describe the step once `check` has returned true.
  /// By tensor of the bucket, the norm of each mean that this rank has written.
  std::vector<std::pair<std::size_t, double>> mean_norms() const;
  /// Under a loss scale, something is not finite. The bucket then holds no means.
  bool overflows() const { return overflows_; }
  /// Why the step must fail. Only the parties that have refused a gradient get invalid_argument.
  const std::optional<Error>& refusal() const { return refusal_; }
  const ExchangeStats& stats() const { return stats_; }
  /// A spike has not fitted into the reserve, or a message has exceeded its predicted length.
  bool has_repeated() const { return has_repeated_; }

 private:
  enum class Stage : u8 { code, reduce, queued };
  struct Member {
    lossy::TensorCoder* coder;
    std::size_t tensor, group;
    bool was_empty;  ///< Its state needs no copy before a spike.
  };

  void plan_exchange(std::span<Row> rows, u32 parties);
  Request dense_request() const;
  Address place(Address workspace);
  Move code(Address workspace, Stream stream);
  void note_sizes();
  void note_refusal(std::span<const u32> obstacles);
  void count_bytes();

  std::shared_ptr<Memory> memory_;
  // These last from step to step.
  std::map<std::string, std::shared_ptr<feedback::StateArray>> next_momenta_;
  std::unique_ptr<DeviceBuffer> message_;
  Series series_;
  u64 dense_values_ = 0;

  std::vector<Member> members_;
  std::unique_ptr<Table> table_;
  Launch launch_{};
  u64 sent_bytes_ = 0;  ///< of the message, to each party
  std::size_t scratch_at_ = 0, workspace_bytes_ = 0;
  std::optional<Exchange> dense_;
  Stage stage_ = Stage::queued;
  u32 attempts_ = 0;
  bool is_coded_ = false, overflows_ = false, has_repeated_ = false;
  std::optional<Error> refusal_;
  ExchangeStats stats_;
};

}  // namespace gradwire::device::sparse
