// One all-reduce over MPI as a state machine: its exchanges, then everybody's status.
// In: a checked call; progress().
// Out: the result in the call's buffer, or an error that is the same on all ranks.
// Assumes: all ranks run their operations of a communicator in the same order, one at a time.
//
// A rank says hello (its node and its call), sends its steps, and says how it has ended; a failure
// is said at once. Streams keep their order, so whoever waits for a step hears of the end instead,
// stops too, and takes what is still on its way. Hence no rank waits for ever, and the communicator
// stays usable.
#pragma once

#include <map>

#include "mpi/plans.h"
#include "mpi/streams.h"
#include "mpi/verdict.h"

namespace gradwire::mpi {

class Operation {
 public:
  Operation(const Group& group, Call call);

  /// Does what can be done without waiting; false when that was nothing. `number` counts the
  /// operations of the communicator; plans and number stay the same from call to call. Throws when
  /// the communicator is broken.
  bool progress(Plans& plans, std::uint32_t number);
  /// True once all ranks are known to have ended.
  bool is_over() const noexcept { return over_; }
  const std::optional<Error>& error() const noexcept { return error_; }
  const ExchangeStats& stats() const noexcept { return stats_; }
  bool is_lossy() const noexcept { return call_.lossy != nullptr; }
  /// The ranks that it waits for, as text.
  std::string awaited() const;
  /// Ends it without waiting for the peers, who are told if that is still possible.
  void abandon(const Error& error);
  /// Forgets what calls of this kind have agreed on; all ranks do it after an error.
  void forget(Plans& plans);

 private:
  struct Peer {
    bool ended = false;
    std::optional<Arrived> next;  ///< found, and not yet taken
  };

  bool move(Plans& plans, std::uint32_t number);
  void start();
  bool prepare(Plans& plans);

  // Steps of this rank.
  bool advance(std::uint32_t number);
  void check_place() const;
  std::size_t exchanges() const noexcept;
  void begin_exchange(std::uint32_t number);
  bool transfer();

  // What peers say.
  bool listen(unsigned peer);
  bool take(unsigned peer, const Arrived& arrived);
  void hear_hello(unsigned peer, std::string text);
  void hear_end(unsigned peer, const std::string& text);
  void check_peers();

  void end(Ending ending);

  Group group_;
  Call call_;
  Streams streams_;
  std::vector<Peer> peers_;
  std::vector<Words> words_;
  std::vector<NodeIdentity> identities_;            ///< from the hellos
  std::vector<ExchangeBucket>* buckets_ = nullptr;  ///< of calls that are not lossy
  std::size_t bucket_ = 0;                          ///< the next one to start
  std::size_t element_ = 0;  ///< where the next one begins, in bytes of the buffer
  Multiplexer* multiplexer_ = nullptr;
  std::map<std::uint32_t, std::unique_ptr<Exchange>> running_;  ///< by ticket
  ExchangeStats stats_;
  std::optional<Error> error_;
  bool started_ = false, ended_ = false, over_ = false;
};

}  // namespace gradwire::mpi
