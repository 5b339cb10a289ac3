#include "device/exchange.h"

#include <algorithm>

#include "base/fail.h"

namespace gradwire::device {

Exchange::Exchange(Device& device, Series& series, const Request& request)
    : device_(&device), series_(&series), request_(request) {
  if (!is_coded(request.dtype) || request.count == 0 || request.parties < 2 ||
      request.parties > kMostParties || request.party >= request.parties) {
    fail(ErrorKind::invalid_argument,
         "an exchange on the device takes bf16, f16 or f32 among 2 to {} nodes, not {} values of "
         "{} on node {} of {}",
         kMostParties, request.count, dtype_name(request.dtype), request.party, request.parties);
  }
  plan();
  series.forecasts.resize(capacities_.size());
  for (Phase& phase : phases_) {
    if (!series.forecasts[phase.messages].is_known()) continue;
    phase.state = Phase::State::predicted;
    const u64 raw_words = u64{phase.pieces.tiles()} * kTile * element_size(request.dtype) / 8;
    for (std::size_t i = phase.messages; i < phase.messages + sent_messages(phase) + peers(); ++i)
      capacities_[i] =
          static_cast<u32>(smaller<u64>(series.forecasts[i].capacity(raw_words), slot_words_));
  }
  findings_ = device.take_pinned<Finding>(capacities_.size());
}

Exchange::~Exchange() {
  if (!is_queued_) device_->give_back(findings_);
}

void Exchange::plan() {
  // Two parties swap all their values, and each adds. That takes as many bytes as two phases, and
  // sends no sums, which compress less. More parties own every n-th tile, so that their pieces are
  // alike even if the bucket's tensors are not.
  const bool is_all_reduce = request_.operation == Operation::all_reduce;
  const u32 interleave = is_all_reduce && peers() > 1 ? request_.parties : 1;
  const u64 own_stride = interleave > 1 ? kTile : 0;
  const u64 tiles = divide_up(request_.count, kTile * interleave);
  const u64 most_tiles =
      request_.most_workspace_bytes / 2 / peers() / 8 / most_words(1, request_.dtype);
  const u64 slices = divide_up(tiles, static_cast<u32>(larger<u64>(most_tiles, 1)));
  const auto slice_tiles = static_cast<u32>(divide_up(tiles, static_cast<u32>(slices)));
  slot_words_ = static_cast<u32>(
      divide_up(most_words(slice_tiles, request_.dtype), kSlotAlignment / 8) * kSlotAlignment / 8);

  const u64 length = u64{slice_tiles} * kTile * interleave;
  for (u64 first = 0; first < request_.count; first += length) {
    const auto add_phase = [&](bool is_gather) {
      const Pieces pieces{
          .stride = is_all_reduce ? own_stride : request_.stride,
          .count = static_cast<u32>(smaller(length, request_.count - first)),
          .interleave = interleave,
      };
      phases_.push_back({
          .is_gather = is_gather,
          .follows_addition = is_gather && is_all_reduce,
          .first = first,
          .pieces = pieces,
          .messages = capacities_.size(),
      });
      // A first attempt without a forecast only measures: it sends the headers.
      capacities_.resize(capacities_.size() + sent_messages(phases_.back()) + peers(),
                         first_place(0));
    };
    add_phase(request_.operation == Operation::all_gather);
    if (interleave > 1) add_phase(true);
  }
}

std::size_t Exchange::workspace_bytes() const {
  const u32 sent = sent_messages(phases_.front());
  return kSlotsAt + std::size_t{8} * slot_words_ * (peers() + sent);
}

Batch Exchange::batch(const Phase& phase, Address workspace, bool is_received) const {
  const Address values = phase.is_gather ? request_.output : request_.input;
  const std::size_t slots_at =
      kSlotsAt + (is_received ? 0 : std::size_t{8} * slot_words_ * peers());
  const std::size_t message = phase.messages + (is_received ? sent_messages(phase) : 0);
  const auto position = static_cast<u32>(&phase - phases_.data());
  return {
      .values = values + phase.first * element_size(request_.dtype),
      .pieces = phase.pieces,
      .slots =
          {
              .first = workspace + slots_at,
              .words = slot_words_,
              .count = is_received ? peers() : sent_messages(phase),
              .own = request_.party,
          },
      .findings = address_of(&findings_[message]),
      .serial = (request_.number << 14U) + (position << 2U) + static_cast<u32>(phase.state),
      .dtype = static_cast<u32>(request_.dtype),
      .lacks = request_.lacks,
  };
}

std::optional<Move> Exchange::next(Address workspace, Stream stream) {
  if (std::exchange(is_moving_, false)) receive(phases_[cursor_++], workspace, stream);
  for (; cursor_ < phases_.size(); ++cursor_) {
    Phase& phase = phases_[cursor_];
    const bool has_no_sums =
        phase.follows_addition && phases_[cursor_ - 1].state == Phase::State::unknown;
    if (phase.state == Phase::State::done || has_no_sums) continue;
    is_moving_ = is_queued_ = true;
    return send(phase, workspace, stream);
  }
  return std::nullopt;
}

Move Exchange::send(Phase& phase, Address workspace, Stream stream) {
  const u32* const sent = &capacities_[phase.messages];
  const u32* const received = sent + sent_messages(phase);
  EncodeLaunch launch{};
  launch.batch = batch(phase, workspace, false);
  launch.counters = workspace;
  launch.encodes_own = phase.is_gather ? 1 : 0;
  launch.follows_addition = phase.follows_addition && phases_[cursor_ - 1].is_queued ? 1 : 0;
  std::copy(sent, received, launch.capacities);
  device_->launch(launch, stream);
  phase.is_queued = true;

  const Slots to = batch(phase, 0, false).slots;
  const Slots from = batch(phase, 0, true).slots;
  Move move;
  for (u32 slot = 0; slot < peers(); ++slot) {
    const u32 message = phase.is_gather ? 0 : slot;
    move.push_back({
        .party = from.party_of(slot),
        .send_at = to.address_of(message),
        .send_bytes = std::size_t{8} * sent[message],
        .receive_at = from.address_of(slot),
        .receive_bytes = std::size_t{8} * received[slot],
    });
  }
  return move;
}

void Exchange::receive(const Phase& phase, Address workspace, Stream stream) {
  const Batch received = batch(phase, workspace, true);
  if (phase.is_gather) {
    device_->launch(DecodeLaunch{received}, stream);
    return;
  }
  const bool is_scatter = request_.operation == Operation::reduce_scatter;
  const u64 own_shard = is_scatter ? request_.party * request_.stride : 0;
  const AddLaunch launch{
      .batch = received,
      .sums = request_.output + (phase.first - own_shard) * element_size(request_.dtype),
      .counters = workspace,
      .rule = request_.rule,
      .first = phase.first,
  };
  device_->launch(launch, stream);
}

bool Exchange::check() {
  is_queued_ = false;
  cursor_ = 0;
  const auto is_done = [](const Phase& phase) { return phase.state == Phase::State::done; };
  for (std::size_t i = 0; i < phases_.size(); ++i) {
    if (std::exchange(phases_[i].is_queued, false))
      check_phase(phases_[i], phases_[i].follows_addition && !is_done(phases_[i - 1]));
  }
  std::ranges::fill(findings_, Finding{});
  return std::ranges::all_of(phases_, is_done);
}

void Exchange::check_phase(Phase& phase, bool has_halted) {
  const u32 sent = sent_messages(phase);
  const std::span findings = findings_.subspan(phase.messages, sent + peers());
  const std::span capacities = std::span(capacities_).subspan(phase.messages, sent + peers());
  const Slots slots = batch(phase, 0, true).slots;
  bool is_cut = false;
  for (u32 i = 0; i < findings.size(); ++i) {
    const Finding& found = findings[i];
    is_cut |= found.is_cut != 0;
    const bool is_sound =
        found.is_damaged == 0 && (found.words <= capacities[i] || found.is_cut != 0);
    if (found.words != 0 && is_sound) continue;
    fail(ErrorKind::corrupt, "the message of node {} {}",
         i < sent ? slots.own : slots.party_of(i - sent),
         found.words == 0 ? "has not arrived, or belongs to another call" : "is damaged");
  }

  PhaseBytes& bytes = phase.is_gather ? traffic_.gather : traffic_.reduction;
  for (u32 slot = 0; slot < peers(); ++slot) {
    const u32 message = phase.is_gather ? 0 : slot;
    bytes.sent += u64{8} * capacities[message];
    if (is_cut || has_halted) continue;
    bytes.padding += u64{8} * (capacities[message] - findings[message].words);
    bytes.original += piece_bytes(phase, phase.is_gather ? slots.own : slots.party_of(slot));
  }
  if (has_halted) return;  // These messages held values instead of their sums.
  if (phase.state == Phase::State::exact && is_cut)
    fail(ErrorKind::corrupt, "a buffer was changed while it was being exchanged");
  for (u32 i = 0; i < findings.size() && phase.state != Phase::State::exact; ++i) {
    series_->forecasts[phase.messages + i].note(findings[i].words);
    capacities[i] = findings[i].words;
  }
  traffic_.has_repeated |= is_cut && phase.state == Phase::State::predicted;
  phase.state = is_cut ? Phase::State::exact : Phase::State::done;
}

u64 Exchange::piece_bytes(const Phase& phase, u32 party) const {
  const u32 last = phase.pieces.tiles() - 1;
  return (u64{last} * kTile + phase.pieces.count_of(party, last)) * element_size(request_.dtype);
}

}  // namespace gradwire::device
