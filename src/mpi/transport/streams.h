// Messages whose length the receiver does not know, from each peer in the order of sending. Nothing
// is received before it is asked for, so a rank can stop at any time and still take what is on its
// way.
#pragma once

#include <list>
#include <optional>
#include <string>
#include <vector>

#include "base/bytes.h"
#include "gradwire/multiplexer.h"
#include "mpi/transport/communicator.h"

namespace gradwire::mpi {

/// A transaction's stream is any number of data messages and, only after a failure, one hello and
/// one end. Every other transaction uses `odd_hello`. The pieces of a broadcast count as data. A
/// briefing is received before anything else, wherever it lies in the stream. Nothing follows
/// `abandoned`, or gossip's `farewell`.
enum class Tag : int {
  hello = 1,
  data = 2,
  end = 3,
  odd_hello = 4,
  broadcast = 5,
  briefing = 6,
  abandoned = 7,
  farewell = 8,
};

/// The multiplexer splits longer messages.
inline constexpr std::size_t kLargestSegment = std::size_t{1} << 30U;

struct Arrived {
  unsigned peer = 0;
  Tag tag = Tag::data;
  std::size_t bytes = 0;            ///< of all fragments together
  std::size_t later_fragments = 0;  ///< that follow the first
};

class Streams {
 public:
  /// The communicator must outlive it.
  explicit Streams(const Communicator& communicator)
      : communicator_(&communicator),
        sends_(communicator.world()),
        receives_(communicator.world()),
        incoming_texts_(communicator.world()) {}

  void send_text(unsigned peer, Tag tag, const std::string& text);
  void send_to_all(Tag tag, const std::string& text);
  /// Sends a message of which only `is_quiet` tells that it has left.
  void send_whole(Tag tag, Segment segment);
  /// If it travels in fragments, the remainder goes first, and its tag tells how many follow. The
  /// receiver thus knows the whole length, and receives each fragment in place.
  void send(Segment segment);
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
  /// Starts to receive a piece of a broadcast. `take_piece` returns them in order.
  void receive_piece(const Arrived& arrived);
  std::optional<Segment> take_piece();
  /// Drops a message. If memory is short, it returns false until other transfers have ended.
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
  bool take_ended(Transfers& transfers);

  const Communicator* communicator_;
  std::size_t pending_ = 0;  ///< It counts the transfers in all lists.
  Transfers texts_, pieces_;
  std::vector<Transfers> sends_, receives_, incoming_texts_;  ///< by peer
};

}  // namespace gradwire::mpi
