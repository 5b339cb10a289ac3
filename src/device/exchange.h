// All-reduce, reduce-scatter and all-gather of device buffers, without any I/O.
//
// Each phase encodes, has the caller move the messages, and then decodes or adds. All of that is
// only queued on a stream. Each message travels in a predicted capacity, and a phase in which one
// does not fit leaves its input intact. The caller learns of that after one wait:
//
//   do {
//     while (const auto move = exchange.next(workspace, stream)) send_and_receive(*move, stream);
//     wait_for(stream);
//   } while (!exchange.check());
#pragma once

#include <optional>

#include "device/device.h"
#include "device/forecast.h"

namespace gradwire::device {

/// NCCL copies aligned buffers fastest.
inline constexpr u32 kSlotAlignment = 256;
/// Only the bytes of a workspace before this must be left alone between exchanges.
inline constexpr std::size_t kSlotsAt =
    divide_up(sizeof(Counters), kSlotAlignment) * kSlotAlignment;

enum class Operation : u8 { all_reduce, reduce_scatter, all_gather };

/// All parties must give the same one, apart from the addresses and `party`.
struct Request {
  Operation operation = Operation::all_reduce;
  DType dtype = DType::f32;
  Address input = 0;   ///< An all-gather has none: its own shard is in the output already.
  Address output = 0;  ///< It may be the input, or in a reduce-scatter this party's shard of it.
  u64 count = 0;       ///< the values of an all-reduce, and otherwise of one shard
  u64 stride = 0;      ///< the values from one party's shard to the next
  u32 party = 0;
  u32 parties = 2;
  SumRule rule = {.ring_chunk = 0, .before = 1, .after = 1, .divides = 0};
  u32 number = 0;  ///< differs from that of the other recent exchanges in the workspace
  std::size_t most_workspace_bytes = std::size_t{192} << 20U;  ///< Larger buffers go in slices.
  Address lacks = 0;  ///< It tells later kernels whether the attempt has failed; see Batch.
};

/// Bytes of the workspace that go to one other party, and that come from it.
struct PeerMove {
  u32 party;
  std::size_t send_at, send_bytes, receive_at, receive_bytes;
};
using Move = std::vector<PeerMove>;

/// What one party has sent in the phases of one kind, counted once for each receiver.
struct PhaseBytes {
  u64 original = 0;
  u64 sent = 0;     ///< with the padding, and with all attempts
  u64 padding = 0;  ///< behind the messages that have fitted
};

struct Traffic {
  PhaseBytes reduction, gather;
  bool has_repeated = false;  ///< A message has exceeded a predicted capacity.
};

/// The earlier lengths of a recurring exchange's messages, such as those of one bucket. All parties
/// must have checked the same exchanges of a series when they begin its next one.
struct Series {
  std::vector<Forecast> forecasts;
};

/// The kernels and moves of one collective.
class Schedule {
 public:
  Schedule() = default;
  Schedule(const Schedule&) = delete;
  Schedule& operator=(const Schedule&) = delete;
  Schedule(Schedule&&) = delete;
  Schedule& operator=(Schedule&&) = delete;
  virtual ~Schedule() = default;

  /// A workspace is zero at first, and then serves any schedules on one stream, one after another.
  virtual std::size_t workspace_bytes() const = 0;

  /// Queues the kernels up to the next move. Without one, the attempt is queued whole.
  virtual std::optional<Move> next(Address workspace, Stream stream) = 0;

  /// Call it once the stream has run an attempt. It gives the same answer on all parties: false if
  /// there must be another attempt. Throws Error(corrupt) if a message is damaged or has not come.
  virtual bool check() = 0;
};

class Exchange final : public Schedule {
 public:
  /// The series must outlive it. Throws Error(invalid_argument).
  Exchange(Device& device, Series& series, const Request& request);
  Exchange(const Exchange&) = delete;
  Exchange& operator=(const Exchange&) = delete;
  Exchange(Exchange&&) = delete;
  Exchange& operator=(Exchange&&) = delete;
  ~Exchange() override;

  std::size_t workspace_bytes() const override;
  std::optional<Move> next(Address workspace, Stream stream) override;
  bool check() override;

  const Traffic& traffic() const { return traffic_; }

 private:
  struct Phase {
    bool is_gather = false;
    bool follows_addition = false;
    u64 first = 0;  ///< the slice's first value
    Pieces pieces{};
    /// Where its messages begin among those of the exchange: first the sent, then the received.
    std::size_t messages = 0;
    enum class State : u8 { unknown, predicted, exact, done } state = State::unknown;
    bool is_queued = false;
  };

  void plan();
  u32 peers() const { return request_.parties - 1; }
  u32 sent_messages(const Phase& phase) const { return phase.is_gather ? 1 : peers(); }
  Batch batch(const Phase& phase, Address workspace, bool is_received) const;
  Move send(Phase& phase, Address workspace, Stream stream);
  void receive(const Phase& phase, Address workspace, Stream stream);
  void check_phase(Phase& phase, bool has_halted);
  u64 piece_bytes(const Phase& phase, u32 party) const;

  Device* device_;
  Series* series_;
  Request request_;
  std::vector<Phase> phases_;
  u32 slot_words_ = 0;
  std::vector<u32> capacities_;
  std::span<Finding> findings_;
  std::size_t cursor_ = 0;
  bool is_moving_ = false;
  bool is_queued_ = false;
  Traffic traffic_;
};

}  // namespace gradwire::device
