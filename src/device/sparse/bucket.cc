#include "device/sparse/bucket.h"

#include <algorithm>
#include <cmath>

#include "base/fail.h"
#include "exchange/protocol/stats.h"
#include "methods/node_stages.h"
#include "methods/state.h"

namespace gradwire::device::sparse {

void Bucket::begin(LossyState& state, const LossyBucket& plan, u32 position,
                   const BucketStep& step) {
  exchange::LossyParameters& parameters = exchange::LossyParameters::of(state);
  const std::scoped_lock lock(parameters.mutex);
  exchange::check_keep(step.facts.keep);
  const lossy::CoderStep coder_step{
      .step = parameters.step,
      .keep = step.facts.keep,
      .feedback = {.learning_rate_ratio = step.facts.learning_rate_ratio},
  };
  const lossy::MethodRules& methods = parameters.methods;
  members_.clear();
  table_.reset();
  std::vector<Row> rows;
  for (const exchange::BucketMember& member : exchange::NodeStages::members_of(plan)) {
    if (member.is_slice) fail(ErrorKind::unsupported, "the kernels take no slices of tensors");
    if (member.lane != position) continue;
    lossy::TensorCoder& coder = *member.part.coder;
    coder.discard();
    Elements values = step.values;
    values.address += member.part.first * element_size(values.dtype);
    Row& row = rows.emplace_back(row_of(values, member.part.n));
    const auto carried = std::ranges::find(step.carried, member.tensor, &Carried::tensor);
    if (carried != step.carried.end()) {
      row.carried = carried->values;
      row.has_overflowed = carried->has_overflowed;
    }
    const bool was_empty = coder.state_array(LossyArray::residual).empty() &&
                           coder.state_array(LossyArray::momentum).empty();
    members_.push_back({
        .coder = &coder,
        .tensor = member.tensor,
        .group = methods.rule_of(coder.name()),
        .was_empty = was_empty,
    });
    begin_tensor(row, coder, coder_step, memory_, next_momenta_[coder.name()]);
    if (!was_empty) row.spike_limit = coder.spike_guard().limit();
    if (parameters.always_exact.contains(coder.name())) row.clip_limit = 0;
    row.rounds_sum = coder.rounds_sum() || methods.is_lossless(coder.name());
  }
  launch_ = {};
  launch_.coded = exchange::NodeStages::dtype_of(plan);
  launch_.loss_scale = static_cast<float>(step.loss_scale.value_or(0));
  launch_.factor = static_cast<float>(step.factor);
  launch_.refuses_exact = step.refuses_exact;
  launch_.serial = step.number;
  launch_.party = parameters.rank;
  launch_.parties = parameters.world;
  attempts_ = 0;
  is_coded_ = overflows_ = has_repeated_ = false;
  refusal_.reset();
  stats_ = {};
  stage_ = Stage::queued;
  if (rows.empty()) return;
  plan_exchange(rows, parameters.world);
  table_ = std::make_unique<Table>(memory_->device(), rows, parameters.world);
  workspace_bytes_ = place(0);
  launch_.reserve = memory_->enter_reserve();
  stage_ = Stage::code;
}

void Bucket::plan_exchange(std::span<Row> rows, u32 parties) {
  launch_.message_bytes = lay_out_message(rows);
  if (!message_ || message_->size() != launch_.message_bytes) {
    message_.reset();
    message_ =
        std::make_unique<DeviceBuffer>(memory_->device(), launch_.message_bytes, memory_->stream());
  }
  u64 lossy_bytes = 0;
  for (const Row& row : rows)
    if (!row.is_exact) lossy_bytes += u64{row.count} * element_size(row.gradient.dtype);
  const bool gathers = (parties - 1) * launch_.message_bytes <=
                       exchange::dense_all_reduce_bytes(lossy_bytes, parties);
  sent_bytes_ = gathers ? launch_.message_bytes : sizeof(MessageHeader);
  u64 dense_values = 0;
  for (Row& row : rows) {
    row.is_dense = row.is_exact || !gathers;
    if (row.is_dense) row.dense_at = std::exchange(dense_values, dense_values + row.count);
  }
  if (std::exchange(dense_values_, dense_values) != dense_values) series_ = {};
  scratch_at_ = kSlotsAt;
  if (dense_values > 0 && parties > 1)
    scratch_at_ = Exchange(memory_->device(), series_, dense_request()).workspace_bytes();
}

/// The terms are added in f32, as the host adds those that it has decoded.
Request Bucket::dense_request() const {
  return {
      .dtype = DType::f32,
      .input = launch_.dense,
      .output = launch_.dense,
      .count = dense_values_,
      .party = launch_.party,
      .parties = launch_.parties,
      .number = 4 * launch_.serial + attempts_,
      .most_workspace_bytes = std::size_t{32} << 20U,
      .lacks = launch_.lacks,
  };
}

/// Returns where the workspace ends.
Address Bucket::place(Address workspace) {
  Cursor scratch(workspace + scratch_at_);
  launch_.dense = scratch.take(sizeof(float) * dense_values_);
  table_->place(launch_, scratch);
  return scratch.end();
}

std::optional<Move> Bucket::next(Address workspace, Stream stream) {
  if (stage_ == Stage::code) {
    stage_ = Stage::reduce;
    return code(workspace, stream);
  }
  if (stage_ == Stage::queued) return std::nullopt;
  if (std::optional<Move> move = dense_ ? dense_->next(workspace, stream) : std::nullopt)
    return move;
  table_->run("mean", launch_, stream);
  stage_ = Stage::queued;
  return std::nullopt;
}

Move Bucket::code(Address workspace, Stream stream) {
  // Other buckets may be waiting for their peers on the usual stream.
  memory_->on(stream, [this] {
    if (attempts_ == 1) note_sizes();
  });
  ++attempts_;
  place(workspace);
  const auto message_of = [this](u32 party) {
    return launch_.messages + party * launch_.message_bytes;
  };
  const Address own = message_of(launch_.party);
  const auto run = [&](std::string_view kernel) { table_->run(kernel, launch_, stream); };
  table_->begin(launch_, stream);
  run("measure");
  if (is_coded_) {
    memory_->device().copy(own, message_->address(), message_->size(), stream);
  } else if (!std::ranges::all_of(table_->rows(), &Row::is_exact)) {
    for (const char* kernel : {"update", "refine_middle", "refine_last", "count"}) run(kernel);
    const auto has_scales = [](const Row& row) { return row.section.group != 0; };
    if (std::ranges::any_of(table_->rows(), has_scales)) run("find_scales");
    run("pack");
  }
  if (!is_coded_) memory_->device().copy(message_->address(), own, message_->size(), stream);
  if (dense_values_ > 0) run("expand");
  if (dense_values_ > 0 && launch_.parties > 1)
    dense_.emplace(memory_->device(), series_, dense_request());
  Move move;
  for (u32 party = 0; party < launch_.parties; ++party) {
    if (party == launch_.party) continue;
    move.push_back({
        .party = party,
        .send_at = own - workspace,
        .send_bytes = sent_bytes_,
        .receive_at = message_of(party) - workspace,
        .receive_bytes = sent_bytes_,
    });
    stats_.to_owners.payload += sent_bytes_;
  }
  return move;
}

bool Bucket::check() {
  if (!table_) return true;
  table_->note_finished();
  bool is_whole = true;
  if (dense_) {
    is_whole = dense_->check();
    const Traffic& traffic = dense_->traffic();
    stats_.to_owners.payload += traffic.reduction.sent;
    stats_.from_owners.payload += traffic.gather.sent;
    has_repeated_ |= traffic.has_repeated;
    dense_.reset();
  }
  const std::span<const u32> obstacles = table_->obstacles();
  u32 all = 0;
  for (const u32 each : obstacles) all |= each;
  if ((all & kIsForeign) != 0)
    fail(ErrorKind::corrupt, "a message has not arrived, or belongs to another call");
  is_coded_ = (obstacles[launch_.party] & ~kSumOverflows) == 0;
  note_refusal(obstacles);
  overflows_ = (all & kOverflows) != 0 ||
               std::ranges::any_of(table_->findings(), &TensorFinding::mean_overflows);
  if (!refusal_ && (all & kOverflows) == 0 && (all != 0 || !is_whole)) {
    has_repeated_ |= all != 0;
    stage_ = Stage::code;
    return false;
  }
  if (attempts_ == 1 && (all & kOverflows) == 0) note_sizes();
  memory_->leave_reserve();
  count_bytes();
  return true;
}

/// Tells the spike guards what the first attempt has measured. Later ones need not look for spikes.
void Bucket::note_sizes() {
  for (std::size_t i = 0; i < members_.size(); ++i) {
    Row& row = table_->rows()[i];
    const TensorFinding& found = table_->findings()[i];
    lossy::TensorCoder& coder = *members_[i].coder;
    row.spike_limit = HUGE_VAL;
    coder.spike_guard().note(found.squares, 1, [&] {
      feedback::SpikeGuard::Copy copy;
      if (members_[i].was_empty) return copy;
      if (!is_coded_) return feedback::SpikeGuard::copy_of(coder.feedback());
      copy.residual.assign(memory_, found.copy, row.padded);
      if (row.momentum != 0)
        copy.momentum.assign(memory_, found.copy + sizeof(float) * row.padded, row.padded);
      return copy;
    });
  }
}

void Bucket::note_refusal(std::span<const u32> obstacles) {
  const auto refuses = [](u32 each) { return (each & (kRefuses | kSumOverflows)) != 0; };
  const auto party = std::ranges::find_if(obstacles, refuses);
  if (party == obstacles.end()) return;
  const std::span<const TensorFinding> findings = table_->findings();
  const auto own = std::ranges::find_if(findings, &TensorFinding::is_refused);
  if (own == findings.end()) {
    refusal_.emplace(ErrorKind::transport,
                     formatted("node {} has refused a gradient", party - obstacles.begin()));
    return;
  }
  refusal_.emplace(
      ErrorKind::invalid_argument,
      formatted("{}: {}", members_[own - findings.begin()].coder->name(),
                std::isfinite(own->squares)
                    ? "the sum of the gradient and the error-feedback residual overflows"
                    : "the gradient is not finite"));
}

/// The dense bytes are divided among their tensors by size.
void Bucket::count_bytes() {
  const u64 peers = launch_.parties - 1;
  const u64 dense_bytes =
      stats_.to_owners.payload + stats_.from_owners.payload - attempts_ * peers * sent_bytes_;
  LossyBytes& lossy = stats_.lossy;
  for (std::size_t i = 0; i < members_.size(); ++i) {
    const Row& row = table_->rows()[i];
    const u64 bytes = row.count * element_size(row.gradient.dtype);
    const u64 original = exchange::dense_all_reduce_bytes(bytes, launch_.parties);
    stats_.to_owners.original += original;
    stats_.groups.resize(std::max(stats_.groups.size(), members_[i].group + 1));
    GroupBytes& group = stats_.groups[members_[i].group];
    group.original += original;
    const double share = row.is_dense ? row.count / static_cast<double>(dense_values_) : 0;
    const auto own_dense = static_cast<u64>(share * static_cast<double>(dense_bytes));
    group.payload += row.is_dense ? own_dense : peers * section_bytes(row.section);
    if (row.is_exact) {
      lossy.exact += own_dense * launch_.parties / std::max<u64>(2 * peers, 1);
      continue;
    }
    lossy.elements += row.count;
    lossy.selected = lossy.asked += row.section.count;
    lossy.values += value_bytes(row.section);
    lossy.index += section_bytes(row.section) - value_bytes(row.section);
  }
}

std::vector<std::pair<std::size_t, double>> Bucket::mean_norms() const {
  std::vector<std::pair<std::size_t, double>> norms;
  norms.reserve(members_.size());
  for (std::size_t i = 0; i < members_.size(); ++i)
    norms.emplace_back(members_[i].tensor, std::sqrt(table_->findings()[i].mean_squares));
  return norms;
}

}  // namespace gradwire::device::sparse
