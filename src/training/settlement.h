// A state that has been changed for a checkpoint, until this object puts it back.
#pragma once

#include <deque>

#include "lossy/coder/coder.h"
#include "training/history.h"

namespace gradwire::training {

class Settlement {
 public:
  explicit Settlement(History history) : history_(std::move(history)) {}
  // NOLINTNEXTLINE(*-exception-escape): training must not go on with a half-restored state
  ~Settlement() { restore(); }
  Settlement(const Settlement&) = delete;
  Settlement& operator=(const Settlement&) = delete;
  Settlement(Settlement&&) = delete;
  Settlement& operator=(Settlement&&) = delete;

  /// It goes with the changed state.
  const History& history() const noexcept { return history_; }

  /// Call it before a tensor's state is changed. The coder must last until `restore`.
  void protect(lossy::TensorCoder& coder) {
    lossy::TensorCoder copy = coder.empty_copy();
    copy.copy_state(coder);
    copies_.emplace_back(&coder, std::move(copy));
  }
  void restore() {
    for (; !copies_.empty(); copies_.pop_back())
      copies_.back().first->copy_state(copies_.back().second);
  }

 private:
  History history_;
  std::deque<std::pair<lossy::TensorCoder*, lossy::TensorCoder>> copies_;
};

}  // namespace gradwire::training
