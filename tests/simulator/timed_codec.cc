#include "timed_codec.h"

#include <algorithm>

namespace gradwire::simulator {
namespace {

/// These rates are in bytes per second, and apply at both ends.
constexpr double kHashRate = 12e9;
constexpr double kBlockCopyRate = 8e9;
constexpr double kCodingRate = 3e9;
constexpr double kDeltaRate = 2e9;
constexpr double kStrongCodingRate = 150e6;

double seconds_at(double rate, std::size_t bytes) { return static_cast<double>(bytes) / rate; }

double charge(transport::CodingSample& sample, double rate) {
  return sample.seconds = seconds_at(rate, sample.input_bytes);
}

class TimedEncoder final : public transport::Encoder {
 public:
  TimedEncoder(Machine& machine, std::unique_ptr<Encoder> inner)
      : machine_(&machine), inner_(std::move(inner)) {}

  bool has_history() const override { return inner_->has_history(); }
  void set_peer(std::uint32_t owner) override { inner_->set_peer(owner); }
  bool may_continue_history() const override { return inner_->may_continue_history(); }
  void on_loss(const transport::LostSegment& loss) override { inner_->on_loss(loss); }

  transport::EncodedPiece encode(const transport::OutgoingPiece& piece,
                                 std::span<std::uint8_t> out) override {
    transport::EncodedPiece result = inner_->encode(piece, out);
    const std::size_t coded = result.tally[transport::SentAs::coded];
    const std::size_t deltas = result.tally[transport::SentAs::delta];
    // The other blocks of a payload are copied, or compared with the history.
    const std::size_t copied = result.payload_bytes > 0 ? piece.data.size() - coded - deltas : 0;
    const double common_s = seconds_at(kHashRate, piece.data.size()) +
                            seconds_at(kBlockCopyRate, copied) +
                            charge(result.strong_coding.tensor, kStrongCodingRate) +
                            charge(result.strong_coding.delta, kStrongCodingRate);
    const double decoding_s = seconds_at(kCodingRate, coded) + seconds_at(kDeltaRate, deltas);
    // The samples include attempts that have saved nothing.
    const double sampled_s =
        charge(result.coding, kCodingRate) + charge(result.delta_coding, kDeltaRate);
    machine_->decoding_times[{result.checksum, result.payload_bytes}] =
        from_seconds(common_s + decoding_s);
    machine_->scheduler.work(from_seconds(common_s + std::max(sampled_s, decoding_s)));
    return result;
  }

 private:
  Machine* machine_;
  std::unique_ptr<Encoder> inner_;
};

class TimedDecoder final : public transport::Decoder {
 public:
  TimedDecoder(Machine& machine, std::unique_ptr<Decoder> inner)
      : machine_(&machine), inner_(std::move(inner)) {}

  std::uint32_t history_owner() const override { return inner_->history_owner(); }
  void set_complete_messages(std::uint64_t count) override { inner_->set_complete_messages(count); }
  std::vector<transport::LostSegment> take_losses() override { return inner_->take_losses(); }

  std::uint64_t checksum(ByteSpan piece) const override {
    machine_->scheduler.work(from_seconds(seconds_at(kHashRate, piece.size())));
    return inner_->checksum(piece);
  }

  Outcome decode(ByteSpan payload, std::uint64_t checksum, std::uint64_t message,
                 std::span<std::uint8_t> piece) override {
    machine_->scheduler.work(machine_->decoding_times.at({checksum, payload.size()}));
    return inner_->decode(payload, checksum, message, piece);
  }

 private:
  Machine* machine_;
  std::unique_ptr<Decoder> inner_;
};

}  // namespace

transport::Codec timed_codec(Machine& machine, const transport::Codec& codec) {
  return {
      .make_encoder =
          [&machine, make = codec.make_encoder] {
            return std::make_unique<TimedEncoder>(machine, make());
          },
      .make_decoder =
          [&machine, make = codec.make_decoder] {
            return std::make_unique<TimedDecoder>(machine, make());
          },
  };
}

}  // namespace gradwire::simulator
