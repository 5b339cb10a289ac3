// What turns pieces into payloads and back. The transport itself only moves bytes.
#pragma once

#include <array>
#include <functional>
#include <memory>
#include <optional>
#include <vector>

#include "transport/sockets/socket.h"

namespace gradwire::transport {

/// How bytes of a message were sent. Those after `coded` are the reasons for leaving them uncoded.
enum class SentAs : std::uint8_t {
  reference,
  delta,
  coded,
  faster_uncoded,
  incompressible,
  too_small,
  turned_off,
};

/// One count of bytes for each of `Size` values of `Key`.
template <typename Key, std::size_t Size>
class ByteCounts {
 public:
  static constexpr std::size_t kSize = Size;

  std::uint64_t& operator[](Key key) { return bytes_[static_cast<std::size_t>(key)]; }
  std::uint64_t operator[](Key key) const { return bytes_[static_cast<std::size_t>(key)]; }
  void operator+=(const ByteCounts& other) {
    for (std::size_t i = 0; i < Size; ++i) bytes_[i] += other.bytes_[i];
  }

 private:
  std::array<std::uint64_t, Size> bytes_{};
};

/// Counts bytes of messages by how they were sent.
using Tally = ByteCounts<SentAs, static_cast<std::size_t>(SentAs::turned_off) + 1>;
/// Counts bytes of payloads by why they were needed. The codec defines the indices.
using PayloadTally = ByteCounts<std::size_t, 24>;

/// What has made bytes of a message unnecessary.
enum class Saving : std::uint8_t { constant_data, references, deltas, compression };
/// The savings and the PayloadTally of a piece add up to its size.
using Savings = ByteCounts<Saving, static_cast<std::size_t>(Saving::compression) + 1>;

/// `low` allows only what takes less CPU time than sending the bytes that it saves.
enum class Effort : std::uint8_t { none, low, full };

/// A codec has strong coders, which are slower than its usual ones and give fewer bytes. This holds
/// one value for that of new data, and one for that of deltas.
template <typename Value>
struct PerStrongCoder {
  Value tensor{}, delta{};
};

/// A codec sorts data into kinds that compress differently, such as the types of numbers.
inline constexpr std::size_t kDataKinds = 3;
template <typename Value>
using PerDataKind = std::array<Value, kDataKinds>;

/// Why the connection does not let a piece use the receiver's history.
enum class Obstacle : std::uint8_t {
  none,
  little_traffic,  ///< The control socket is not worth opening yet.
  few_descriptors,
  control_socket_failed,
  peer_has_no_history,
  peer_is_behind,
  frequent_repeats,
  long_round_trip,
};

/// A part of the receiver's history that it has refused or lost.
struct LostSegment {
  std::uint32_t segment = 0;
  bool is_memory_short = false;
};

struct OutgoingPiece {
  ByteSpan data;
  std::uint64_t message = 0;  ///< counts the connection's messages
  std::size_t offset = 0;     ///< in its message
  bool is_repeat = false;     ///< The history has seen it already, and must stay out of it.
  Obstacle obstacle = Obstacle::none;
  bool may_store = false;  ///< The obstacle is likely to pass, so new blocks are stored despite it.
  bool skips_history = false;  ///< It is sent so soon that even looking it up would delay it.
  Effort effort = Effort::full;
  /// These kinds of data stay uncoded even at full effort, for the given reason.
  PerDataKind<std::optional<SentAs>> uncoded_kinds{};
  bool makes_deltas = true;  ///< Otherwise the history leaves blocks that have changed alone.
  bool codes_sums = true;    ///< Otherwise sums get the usual coder, which is faster.
  PerStrongCoder<bool> tries_strong{};
};

/// Coding `input_bytes` took `seconds` and gave `output_bytes`.
struct CodingSample {
  std::size_t input_bytes = 0, output_bytes = 0;
  double seconds = 0;
};

inline void operator+=(CodingSample& sum, const CodingSample& sample) {
  sum.input_bytes += sample.input_bytes;
  sum.output_bytes += sample.output_bytes;
  sum.seconds += sample.seconds;
}

/// Adds work that began at `start` and has just ended.
inline void add_coding(CodingSample& sample, std::size_t input_bytes, std::size_t output_bytes,
                       Clock::time_point start) {
  const double seconds = std::chrono::duration<double>(Clock::now() - start).count();
  sample += {.input_bytes = input_bytes, .output_bytes = output_bytes, .seconds = seconds};
}

struct EncodedPiece {
  std::size_t payload_bytes = 0;  ///< 0 if the piece is sent as it is
  std::uint64_t checksum = 0;
  /// The piece is decoded only once this many messages are complete, which excludes its own.
  std::uint64_t needed_messages = 0;
  Tally tally;
  PayloadTally payloads;
  Savings savings;
  CodingSample coding;  ///< of the work that needed full effort
  /// It is known only at full effort, and only if the piece has data for the usual coder.
  std::optional<std::size_t> data_kind;
  CodingSample delta_coding;
  /// The input of these samples is what the usual coder would have sent.
  PerStrongCoder<CodingSample> strong_coding;
};

/// The bytes of a piece that the receiver takes from its history.
inline std::size_t replaced_bytes(const EncodedPiece& piece) {
  return piece.tally[SentAs::reference] + piece.tally[SentAs::delta];
}

/// Each sender has its own. Several threads use it at once, so pieces come in any order.
class Encoder {  // NOLINT(cppcoreguidelines-special-member-functions): an interface
 public:
  virtual ~Encoder() = default;
  virtual bool has_history() const = 0;
  /// Takes the decoder's history_owner(), before the first piece.
  virtual void set_peer(std::uint32_t owner) = 0;
  /// Whether an earlier connection to that peer has left a history, which the first piece may use.
  virtual bool may_continue_history() const = 0;
  virtual void on_loss(const LostSegment& loss) = 0;
  /// `out` is kCodecSlackBytes larger than the piece.
  virtual EncodedPiece encode(const OutgoingPiece& piece, std::span<std::uint8_t> out) = 0;
};

/// Each receiver has its own. Several threads use it at once.
class Decoder {  // NOLINT(cppcoreguidelines-special-member-functions): an interface
 public:
  /// A piece is `lost` if the history lacks what it depends on.
  enum class Outcome : std::uint8_t { restored, damaged, lost };

  virtual ~Decoder() = default;
  /// Returns a random name of the process, or 0 if it keeps no history.
  virtual std::uint32_t history_owner() const = 0;
  virtual void set_complete_messages(std::uint64_t count) = 0;
  /// Returns the checksum of a piece that came as it is.
  virtual std::uint64_t checksum(ByteSpan piece) const = 0;
  /// Fills all of `piece` and verifies it. Throws Error if the payload is malformed.
  virtual Outcome decode(ByteSpan payload, std::uint64_t checksum, std::uint64_t message,
                         std::span<std::uint8_t> piece) = 0;
  /// Returns what the encoder should learn.
  virtual std::vector<LostSegment> take_losses() = 0;
};

struct Codec {
  std::function<std::unique_ptr<Encoder>()> make_encoder = [] { return nullptr; };
  std::function<std::unique_ptr<Decoder>()> make_decoder = [] { return nullptr; };
};

}  // namespace gradwire::transport
