// A collective moves data between the ranks, and never votes. control/transaction.h runs them.
#pragma once

#include <functional>
#include <memory>
#include <vector>

#include "base/bytes.h"

namespace gradwire::mpi {

/// All ranks make the collectives of a transaction in the same order. After a failure, one gets no
/// further call, and lives until MPI has let go of its memory.
class Collective {
 public:
  Collective() = default;
  virtual ~Collective() = default;
  Collective(const Collective&) = delete;
  Collective& operator=(const Collective&) = delete;
  Collective(Collective&&) = delete;
  Collective& operator=(Collective&&) = delete;

  /// Does a little of what can be done without waiting, and returns whether that was anything.
  virtual bool progress() = 0;
  virtual bool is_done() const = 0;
};

/// What an all-reduce reads and writes. They are the same memory, or do not overlap.
struct Buffers {
  ByteSpan in;
  std::span<std::uint8_t> out;

  static Buffers in_place(std::span<std::uint8_t> data) { return {.in = data, .out = data}; }
  bool is_in_place() const noexcept { return in.data() == out.data(); }
  Buffers part(std::size_t offset, std::size_t bytes) const {
    return {.in = in.subspan(offset, bytes), .out = out.subspan(offset, bytes)};
  }
  void copy() const {
    if (!is_in_place()) std::copy_n(in.data(), in.size(), out.data());
  }
};

/// Runs collectives and local work one after the other.
class Sequence final : public Collective {
 public:
  void then(std::unique_ptr<Collective> collective) {
    stages_.push_back({.collective = std::move(collective), .work = {}});
  }
  /// What the function holds lives as long as the sequence.
  void then(std::function<void()> work) {
    stages_.push_back({.collective = nullptr, .work = std::move(work)});
  }

  bool progress() override {
    bool moved = false;
    for (; !is_done(); ++next_, moved = true) {
      const auto& [collective, work] = stages_[next_];
      if (work) {
        work();
        continue;
      }
      moved |= collective->progress();
      if (!collective->is_done()) break;
    }
    return moved;
  }
  bool is_done() const override { return next_ == stages_.size(); }

 private:
  struct Stage {
    std::unique_ptr<Collective> collective;
    std::function<void()> work;
  };
  std::vector<Stage> stages_;
  std::size_t next_ = 0;
};

}  // namespace gradwire::mpi
