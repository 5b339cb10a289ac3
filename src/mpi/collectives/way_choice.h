// Learns how one kind of lossless call is sent fastest, from the times of the calls themselves.
//
// Now and then a call takes another way than the best one, which it replaces if it is faster. All
// ranks give their choices the same times at the same point, so they change together.
#pragma once

#include <array>
#include <cstdint>

#include "mpi/transport/communicator.h"

namespace gradwire::mpi {

/// Fragments keep both directions of a link busy, but each costs a system call and a copy. On a
/// fast link, one message for each share may be better.
enum class Way : std::uint8_t { fragments, whole, coded };

class WayChoice {
 public:
  /// Calls of one kind may take the same ways, and differ in size by less than a factor of 2.
  struct Kind {
    Kind(std::uint64_t name, std::uint64_t bytes, bool may_be_whole, bool may_code);
    auto operator<=>(const Kind&) const = default;

    std::uint64_t name;
    int size;
    std::array<bool, 3> ways;
  };

  /// Tells whether there is anything to choose for so many bytes.
  static bool is_open(const Communicator& communicator, std::uint64_t bytes);

  explicit WayChoice(const Kind& kind) : ways_(kind.ways) {}

  Way next() const noexcept;
  /// A call has succeeded. Tells whether it needs that call's time, by the end of the next one.
  bool count_call(Way way) noexcept;
  void learn(Way way, double seconds_per_byte) noexcept;

 private:
  /// What is known of a way that is not the best.
  struct Trial {
    std::uint64_t call = 0;   ///< It was last taken by that one.
    double pause = 1;         ///< So many calls later it is taken again.
    double byte_s = 0;        ///< It is 0 until it has been timed.
    double best_byte_s = 0;   ///< The best way took so long then.
    bool is_warming = false;  ///< The last call has only prepared the next.
  };

  bool is_due(Way way) const noexcept;

  std::array<bool, 3> ways_;
  Way best_ = Way::fragments;
  std::uint64_t calls_ = 0;
  std::array<double, 5> recent_{};  ///< These are the best way's last times.
  std::size_t timed_ = 0;           ///< It has had so many.
  double byte_s_ = 0;               ///< This is their median.
  std::array<Trial, 3> trials_;     ///< These are by way.
};

}  // namespace gradwire::mpi
