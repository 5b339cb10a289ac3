// The caller's optimizers: how it has described them, and how it must apply a lossy method's means.
#pragma once

#include <memory>

#include "training/host/lossy_means.h"

namespace gradwire::training::host {

class Optimizers {
 public:
  explicit Optimizers(std::size_t parameters);

  /// Describes the optimizer of one parameter, or of all.
  void set(const OptimizerSettings& settings, std::optional<std::size_t> parameter);
  /// These pass the descriptions on to a rank that has joined.
  void write(ByteWriter& out) const;
  void take(ByteReader& in);
  /// Tells whether any has taken steps before, as far as that is known.
  bool have_history() const;

  /// Decides who applies the momentum in the step that begins.
  void hand_over(LossyMeans& lossy);
  /// Finds the settings for the means of a successful step.
  void adapt(LossyMeans& lossy, const std::vector<bool>& is_used);
  /// Returns to the settings as they were given.
  void reset();

  /// These are empty for another kind of optimizer. `steps` counts the averager's earlier ones.
  std::optional<SgdSettings> sgd(std::size_t parameter);
  std::optional<AdamSettings> adam(std::size_t parameter, std::uint64_t steps);
  /// Tells whether any settings are changed, and none of those has been read.
  bool are_unread() const noexcept { return are_unread_; }
  void mark_read() noexcept { are_unread_ = false; }

 private:
  struct Description {
    std::optional<OptimizerSettings> settings;
    Optimizer optimizer;
  };
  struct Record {
    std::shared_ptr<const Description> described;
    // These describe the last step.
    bool is_taken_over = false;
    double mean_factor = 1;
    double delay = 0;
    bool is_changed = false;
  };

  /// Calls `visit` for each run of tensors that share a description.
  void for_each_group(const LossyMeans& lossy,
                      const std::function<void(const Numbers&, const Optimizer&)>& visit) const;
  template <typename Settings>
  const Settings* read(std::size_t parameter);

  std::vector<Record> records_;
  bool are_unread_ = false;
};

}  // namespace gradwire::training::host
