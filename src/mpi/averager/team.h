// The ranks of an averager: its communicator, who has joined, and the collectives that are no step.
//
// A rank that has joined does not know the others' next collective. It starts a call that agrees to
// any, and the first rank that has not joined sends it what it has announced. So a job in which no
// rank joins sends no further message.
#pragma once

#include "gradwire/averager.h"
#include "mpi/channel.h"

namespace gradwire::mpi {

class Team {
 public:
  /// The collectives that a briefing tells apart.
  enum class Task : std::uint8_t {
    other,  ///< No rank can follow it. The details are its name.
    step,
    mean,
    resync,
    agree,
  };
  struct Briefing {
    Task task = Task::other;
    Bytes details;
  };

  /// Collective. The ranks compare what `describe` returns.
  Team(MPI_Comm comm, std::string_view name, const std::function<std::string()>& describe);

  unsigned rank() const noexcept { return channel_->group().rank; }
  unsigned size() const noexcept { return channel_->group().world; }
  /// Returns each rank's node.
  const std::vector<std::uint32_t>& nodes() const noexcept { return nodes_; }

  // --- single calls -----------------------------------------------------------------------------

  /// Says to which collective the next calls belong.
  void announce(Task task, ByteSpan details = {});
  /// All ranks learn `number` from the operation's attendance.
  std::shared_ptr<Operation> start(Call call, std::uint64_t number = 1);
  bool is_over(const Operation& operation, ExchangeStats& stats);
  bool poll() { return channel_->poll(); }
  /// Runs a call to its end, and throws its error.
  std::shared_ptr<Operation> run(Call call, std::uint64_t number = 1);

  // --- collectives; see GradientAverager --------------------------------------------------------

  void agree(std::string_view name, const std::function<std::string()>& work);
  /// The same for work that ranks which have joined cannot do. Returns each rank's `number`, which
  /// `work` may set, up to Attendance::kLargestNumber.
  std::vector<std::uint64_t> gather(std::string_view name,
                                    const std::function<std::string(std::uint64_t& number)>& work);
  void broadcast(std::string_view name, std::span<const FlatBuffer> parts, int root);
  Bytes broadcast_bytes(std::string_view name, Bytes bytes, int root);
  void mean(std::span<double> values, std::uint64_t samples);

  // --- joining ----------------------------------------------------------------------------------

  /// Joins, and waits for the others' next collective, which this rank must then make. It returns
  /// nothing once all have joined.
  std::optional<Briefing> listen();
  /// Takes part in a collective that is no step and no resync.
  void follow(const Briefing& briefing);
  /// Makes this rank active again. If some rank has only followed a call, it returns a rank that
  /// has been active in all.
  std::optional<unsigned> end_join() noexcept;
  bool has_joined() const noexcept { return has_joined_; }
  /// Tells whether an earlier call has shown that some rank has joined. All ranks know that alike.
  bool has_followers() const noexcept { return last_leader_.has_value(); }

 private:
  void check_root(int root) const;
  void transfer(std::span<const FlatBuffer> parts, unsigned root);

  std::shared_ptr<Channel> channel_;
  std::vector<std::uint32_t> nodes_;
  std::shared_ptr<Bytes> briefing_;
  bool has_joined_ = false;
  std::shared_ptr<Operation> briefed_;   ///< The next call resolves it.
  std::optional<unsigned> last_leader_;  ///< It has led the last call that some rank followed.
};

/// Returns the call that adds up the values of all ranks in place, or averages them.
Call make_sum(void* values, std::size_t count, DType dtype, bool is_mean = false);

}  // namespace gradwire::mpi
