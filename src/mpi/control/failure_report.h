// How the ranks of a failed transaction come to throw the same error, and leave no message behind.
//
// Each sends every other a hello with its call, and an end with its outcome. Any hello makes its
// receiver stop and do the same, so no rank waits for data that will not come. All then hold the
// same texts. A transaction that succeeds sends none, and so connects no further pairs of ranks.
#pragma once

#include <map>

#include "mpi/collectives/context.h"
#include "mpi/control/verdict.h"

namespace gradwire::mpi {

class FailureReport {
 public:
  /// Sends the hello, whose first line names the call. The context must outlive it.
  FailureReport(Context& context, std::string hello);

  /// Tells whether a peer has begun a report in this transaction, or has abandoned the channel.
  static bool is_due(const Context& context);
  /// Tells the peers that this rank takes no further part in anything.
  static void abandon(Context& context, ErrorKind kind, const std::string& reason);
  /// Returns the error that a peer's message of that has, once it has been received.
  static std::optional<Error> read_abandonment(Context& context, const Arrived& arrived);

  /// Sends the end. Only the first call counts, and this rank must send no data afterwards.
  void end(const Ending& ending);
  /// Takes each peer's stream up to its end. Throws Broken if one has abandoned the channel.
  bool listen();
  /// After the transaction's votes, this tells whether all messages are over.
  bool is_complete();
  Error verdict() const;
  /// Returns the ranks whose hellos have not come.
  std::vector<unsigned> silent() const;

 private:
  bool listen_to(unsigned peer);

  Context* context_;
  std::vector<Words> words_;  ///< These two are by rank.
  /// A rank's end tells how many posted messages it has sent to this one.
  std::vector<std::optional<std::uint64_t>> posted_;
  std::map<unsigned, Arrived> texts_;  ///< These are being received, by peer.
  unsigned drained_ = 0;               ///< The posted messages of so many ranks are over.
};

}  // namespace gradwire::mpi
