#include "plugin_process.h"

#include "nccl/coding/piece_codec.h"
#include "nccl/history/statistics.h"
#include "timed_codec.h"

namespace gradwire::simulator {
namespace {

constexpr std::int64_t kNodeBytes = 16LL * 1024 * 1024 * 1024;

class CountingDecoder final : public transport::Decoder {
 public:
  CountingDecoder(std::unique_ptr<Decoder> inner, std::size_t& lost_pieces)
      : inner_(std::move(inner)), lost_pieces_(&lost_pieces) {}

  std::uint32_t history_owner() const override { return inner_->history_owner(); }
  void set_complete_messages(std::uint64_t count) override { inner_->set_complete_messages(count); }
  std::uint64_t checksum(ByteSpan piece) const override { return inner_->checksum(piece); }
  std::vector<transport::LostSegment> take_losses() override { return inner_->take_losses(); }

  Outcome decode(ByteSpan payload, std::uint64_t checksum, std::uint64_t message,
                 std::span<std::uint8_t> piece) override {
    const Outcome outcome = inner_->decode(payload, checksum, message, piece);
    if (outcome == Outcome::lost) ++*lost_pieces_;
    return outcome;
  }

 private:
  std::unique_ptr<Decoder> inner_;
  std::size_t* lost_pieces_;
};

}  // namespace

PluginProcess::PluginProcess(Machine& machine, const ProcessSettings& settings,
                             std::shared_ptr<transport::WaitingReceivers> waiting)
    : scheduler_(&machine.scheduler) {
  const auto read_limits = [this] {
    const bool is_short = scheduler_->now() < short_until_;
    return std::vector<MemoryLimit>{{.total = kNodeBytes, .available = is_short ? 0 : kNodeBytes}};
  };
  std::shared_ptr<nccl::history::Monitor> monitor;
  if (settings.budget_segments > 0) {
    monitor = std::make_shared<nccl::history::Monitor>(nccl::history::Settings{
        .budget_bytes = settings.budget_segments * nccl::history::kSegmentBytes,
        .read_limits = read_limits,
        .check_interval = std::chrono::milliseconds(300),
        .lifetime = settings.lifetime,
    });
  }
  transport::Codec codec = nccl::piece_codec(monitor);
  if (machine.settings.threads.charges_work) codec = timed_codec(machine, codec);
  codec.make_decoder = [this, make = codec.make_decoder] {
    auto decoder = std::make_unique<CountingDecoder>(make(), lost_pieces_);
    name_ = decoder->history_owner();
    return decoder;
  };
  context_ = std::make_shared<transport::Context>(settings.options, std::move(codec),
                                                  std::make_shared<transport::KnownPeers>(),
                                                  std::move(waiting));
}

Events read_statistics() {
  const nccl::history::Statistics& counters = nccl::history::statistics();
  Events events{{"memory given back", counters.given_back}};
  for (std::size_t i = 0; i < counters.missed.size(); ++i)
    events[nccl::history::kReasonNames.at(i)] = counters.missed.at(i);
  return events;
}

}  // namespace gradwire::simulator
