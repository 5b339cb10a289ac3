// Which of an averager's ranks have joined, and how they learn what the others do next.
//
// A rank that has joined casts an opening ballot that agrees to any call, and the first rank that
// has not joined sends it what it has announced. So a job in which no rank joins sends no further
// message.
#pragma once

#include "mpi/control/channel.h"
#include "mpi/control/transaction.h"

namespace gradwire::mpi {

class Membership {
 public:
  /// The collective calls that a briefing tells apart.
  enum class Activity : std::uint8_t {
    other,  ///< No rank can follow it. The details are its name.
    step,
    mean,
    resync,
    agree,
    save,
  };
  struct Briefing {
    Activity activity = Activity::other;
    Bytes details;
  };

  /// Collective.
  explicit Membership(MPI_Comm comm);

  Channel& channel() const noexcept { return *channel_; }
  unsigned rank() const noexcept { return channel_->communicator().rank(); }
  unsigned size() const noexcept { return channel_->communicator().world(); }
  /// It is that of the last transaction.
  const Attendance& attendance() const noexcept { return channel_->state().attendance; }

  /// Says to which call the next transactions belong.
  void announce(Activity activity, ByteSpan details = {});
  /// All ranks learn `number` from the attendance. Call `end` when the transaction is over.
  void start(Transaction& transaction, std::uint64_t number = 1);
  void end(const Transaction& transaction);
  /// Does both, and throws the transaction's error.
  void run(Transaction& transaction, std::uint64_t number = 1);

  /// See GradientAverager.
  void agree(std::string_view name, const std::function<std::string()>& work);
  /// The same for work that ranks which have joined cannot do. Returns each rank's `number`, which
  /// `work` may set, up to Attendance::kLargestNumber.
  std::vector<std::uint64_t> gather(std::string_view name,
                                    const std::function<std::string(std::uint64_t& number)>& work);

  /// Says which averagers this rank's next join leaves out, as Sibling::left_out_of does.
  void leave_out(std::uint32_t bits) noexcept { own_left_out_ = bits; }
  /// Returns those of the ranks that have followed the last call. Any thread may call it.
  std::uint32_t left_out() const noexcept { return left_out_; }
  /// Joins, and waits for the others' next call. Poll the channel until `has_heard`.
  void listen();
  bool is_listening() const noexcept { return listener_ != nullptr; }
  bool has_heard() const noexcept;
  /// Call it while this rank listens, if the others have been busy with another averager.
  void restart_timeout() noexcept;
  /// Returns that call, which this rank must then make. It returns nothing once all have joined.
  std::optional<Briefing> take_briefing();
  /// Takes part in `agree`, or refuses a call that it cannot follow.
  void follow(const Briefing& briefing);
  /// Makes this rank active again. If some rank has only followed a call, it returns a rank that
  /// has been active in all.
  std::optional<unsigned> end_join() noexcept;
  bool has_joined() const noexcept { return has_joined_; }
  /// Tells whether an earlier call has shown that some rank has joined. All ranks know that alike.
  bool has_followers() const noexcept { return last_leader_.has_value(); }

 private:
  class Listener;

  std::shared_ptr<Listener> listener_;
  std::shared_ptr<Channel> channel_;
  std::shared_ptr<Bytes> briefing_;
  bool has_joined_ = false;
  std::uint32_t own_left_out_ = 0;
  std::atomic<std::uint32_t> left_out_ = 0;
  std::optional<unsigned> last_leader_;  ///< It has led the last call that some rank followed.
};

}  // namespace gradwire::mpi
