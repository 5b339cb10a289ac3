// What one all-reduce sends to each peer, and what comes from it, in the order of sending.
// In: texts, and segments of a multiplexer.
// Out: messages of peers, looked at before they are received.
// Assumes: a communicator of its own, one thread. Nothing is received before it is asked for, so
// that a rank can stop at any time and still take what is on its way.
#pragma once

#include <list>
#include <optional>
#include <string>
#include <vector>

#include "base/bytes.h"
#include "gradwire/multiplexer.h"
#include "gradwire/nodes.h"
#include "mpi/calls.h"

namespace gradwire::mpi {

/// A call's stream is any number of data messages and, only after a failure, one hello and one end.
/// Every other call uses `odd_hello`. The pieces of a parcel count as data. A briefing is received
/// before anything else, wherever it lies in the stream.
enum class Tag : int { hello = 1, data = 2, end = 3, odd_hello = 4, parcel = 5, briefing = 6 };

/// Over TCP, Open MPI sends more than 64 KiB only after a reply, which queues behind the peer's own
/// data, so that the two directions take turns. Segments to other hosts may therefore travel in
/// fragments of this size. The remainder goes first, and its tag tells how many fragments follow.
/// The receiver thus knows the whole length, and receives each fragment in place.
inline constexpr std::size_t kFragmentBytes = std::size_t{60} << 10U;

/// The multiplexer splits longer messages.
inline constexpr std::size_t kLargestSegment = std::size_t{1} << 30U;

/// Whether MPI may reach a process over a network.
bool is_remote(const NodeIdentity& own, const NodeIdentity& peer) noexcept;

struct Arrived {
  unsigned peer;
  Tag tag;
  std::size_t bytes;                ///< of all fragments together
  std::size_t later_fragments = 0;  ///< that follow the first
};

class Streams {
 public:
  Streams(MPI_Comm comm, unsigned rank, unsigned world)
      : comm_(comm),
        rank_(rank),
        world_(world),
        sends_(world),
        receives_(world),
        incoming_texts_(world) {}

  void send_to_all(Tag tag, const std::string& text);
  /// Sends a message of which only `is_quiet` tells that it has left.
  void send_whole(Tag tag, Segment segment);
  void send(Segment segment, bool in_fragments);
  /// True once for each segment that has left, in their order.
  bool take_sent(unsigned peer) { return take_ended(sends_[peer]); }

  /// The next message of a peer, if there is one; it stays where it is.
  std::optional<Arrived> look(unsigned peer) const;
  /// The same for whichever peer has a message, or one with this tag.
  std::optional<Arrived> look_at_any(std::optional<Tag> tag = {}) const;
  /// Call it again with the same message until it returns the text.
  std::optional<std::string> receive_text(const Arrived& arrived);
  /// Starts to receive the data message that look() has found.
  void receive(Segment segment, const Arrived& arrived);
  bool take_received(unsigned peer) { return take_ended(receives_[peer]); }
  bool is_receiving(unsigned peer) const { return !receives_[peer].empty(); }
  /// Starts to receive a piece of a parcel. `take_piece` returns them in order.
  void receive_piece(const Arrived& arrived);
  std::optional<Segment> take_piece();
  /// Drops a data message or a piece. If memory is short, it returns false until other transfers
  /// have ended.
  bool discard(const Arrived& arrived);

  /// For a rank that has ended: true when all sends and receives have completed.
  bool is_quiet();

 private:
  /// Queued before MPI knows its memory, so that no exception can free what MPI uses.
  struct Transfer {
    Segment segment;
    std::vector<MPI_Request> requests;  ///< one for each fragment
  };
  using Transfers = std::list<Transfer>;  ///< Most stay empty, and an empty deque allocates.

  enum class Direction : std::uint8_t { send, receive };

  void post(Direction direction, Segment segment, Tag tag, std::size_t later_fragments,
            Transfers& transfers);
  std::optional<Arrived> probe(int source, int tag) const;
  static bool take_ended(Transfers& transfers);

  MPI_Comm comm_;
  unsigned rank_, world_;
  Transfers texts_, pieces_;
  std::vector<Transfers> sends_, receives_, incoming_texts_;  ///< by peer
};

}  // namespace gradwire::mpi
