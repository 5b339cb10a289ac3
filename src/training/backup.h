// Takes backward passes back out of a lossy method's state.
//
// That is exact with a copy of the state. A large model has one only once its loop has discarded a
// pass, or if the pass was a spike (see spikes.h). Without a copy, the tensor's state is cleared.
// That loses its residual, but only once in a run.
#pragma once

#include <map>

#include "training/tensors.h"

namespace gradwire::training {

/// Some tensors have a copy from the start, because that costs next to nothing.
struct CheapCopies {
  std::uint64_t model_elements = std::uint64_t{1} << 22U;   ///< Up to this size, all have one.
  std::uint64_t vector_elements = std::uint64_t{1} << 16U;  ///< So has a vector, such as a bias.
};

/// It holds each tensor's state from before the first pass since its optimizer's step.
///
/// All ranks must have copies of the same tensors, since they include state that ranks share.
class Backup {
 public:
  Backup(const Tensors& tensors, std::uint64_t trained_elements, const CheapCopies& cheap);

  bool keeps_copies() const noexcept { return keeps_copies_; }
  void set_keeps_copies(bool keeps_copies) noexcept { keeps_copies_ = keeps_copies; }
  bool has_copy(std::size_t t) const { return records_[t].is_current; }
  /// Tells whether the state was empty before the pending passes, as in a dry run.
  bool is_first(std::size_t t) const { return records_[t].began_at == records_[t].empty_at; }

  void begin_pass(const Flags& accumulates);
  /// Call it before a pass changes the state. `is_followed`: the front end sees its loop.
  void begin(std::size_t t, bool accumulates, bool needs_copy, bool is_followed);

  /// Removes the pending passes from the state. All ranks do it for the same tensors.
  void undo(std::size_t t) const;
  /// The same, and learns that the loop discards. The passes may be set aside for `close`.
  void take_back(std::size_t t, bool sets_aside);
  /// Removes a failed pass, which has changed nothing that ranks share, on this rank alone.
  void undo_failed(std::size_t t) const;
  /// Lets the passes that were set aside count after all.
  void put_back(std::size_t t) const;
  bool has_aside(std::size_t t) const { return !records_[t].aside.empty(); }
  /// Ends a tensor's step. Those passes are dropped, or put back.
  void close(std::size_t t, bool puts_back);

  /// Leaves only a share of a tensor's residuals and momentum for the pass that begins.
  void withhold(std::size_t t, double share);
  /// Call it when the method has ended the pass.
  void end_withholding(std::size_t t, bool drops_rest);

  /// Frees the copies.
  void release();

 private:
  using Arrays = std::map<LossyArray, feedback::StateArray>;

  struct Record {
    bool is_cheap = false;
    std::unique_ptr<lossy::TensorCoder> copy;
    bool is_current = false;                    ///< The copy is from before the pending passes.
    std::optional<std::uint64_t> began_at;      ///< This is the step of the first pending pass.
    std::optional<std::uint64_t> empty_at = 0;  ///< This is the last step without state.
    Arrays aside;                               ///< The passes that are set aside had added this.
    Arrays withheld;                            ///< The running pass does not see this.
  };

  Arrays copy_arrays(std::size_t t) const;
  void add(std::size_t t, const Arrays& changes) const;

  const Tensors* tensors_;
  std::vector<Record> records_;
  bool keeps_copies_ = false;
};

}  // namespace gradwire::training
