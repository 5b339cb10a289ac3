#include "training/host/method.h"

#include <algorithm>
#include <cfloat>
#include <cmath>

#include "base/fail.h"
#include "methods/warnings.h"
#include "training/host/local_group.h"

namespace gradwire::training::host {
namespace {

/// Throws unless the checkpoint is that of the same rank.
void check_owner(const SavedAverager& saved, const SavedAverager& own) {
  if (saved.group.rank != own.group.rank || saved.group.nodes.size() != own.group.nodes.size()) {
    fail(ErrorKind::invalid_argument,
         "the state is that of rank {} of {}, but this is rank {} of {}; each rank loads its own, "
         "or all call load_all",
         saved.group.rank, saved.group.nodes.size(), own.group.rank, own.group.nodes.size());
  }
}

void check_parameters(const SavedAverager& saved, const SavedAverager& own) {
  const auto [theirs, ours] = std::ranges::mismatch(saved.names, own.names);
  if (theirs == saved.names.end() && ours == own.names.end()) return;
  fail(ErrorKind::invalid_argument, "the state has {} where this model trains {}",
       theirs != saved.names.end() ? *theirs : "no parameter",
       ours != own.names.end() ? *ours : "no parameter");
}

/// DataParallel lists the tensors that only an optimizer has last, as "tensor0" and so on. States
/// up to 0.17 lack them, so they begin without residuals.
void add_bare_tensors(SavedAverager& saved, const SavedAverager& own) {
  while (saved.names.size() < own.names.size()) {
    const std::string& name = own.names[saved.names.size()];
    if (!name.starts_with("tensor") || name.find_last_not_of("0123456789") != 5) return;
    saved.names.push_back(name);
    saved.group.coders.push_back(0);
  }
}

}  // namespace

std::string LoadedState::describe() const {
  return formatted("the state of step {}\n{}", steps, lossy ? lossy->describe() : "");
}

TrainingMethod::TrainingMethod(std::string_view spec, std::vector<ParameterInfo> parameters,
                               bool may_slice)
    : may_slice_(may_slice),
      spec_(TrainingSpec::parse(spec)),
      layout_(std::move(parameters)),
      optimizers_(layout_.parameters().size()) {
  if (spec_.is_blockwise()) {
    fail(ErrorKind::invalid_argument,
         "blockwise quantizes on the device, and so works only in Python; qgz does it on the host");
  }
  std::vector<std::string> names;
  for (const ParameterInfo& parameter : layout_.parameters()) names.push_back(parameter.name);
  spec_.bind_rules(names);
}

std::string TrainingMethod::describe() const {
  return formatted("spec {}\n{}", spec_.text, layout_.describe());
}

void TrainingMethod::locate(unsigned rank, const std::vector<std::uint32_t>& nodes) {
  if (!spec_.is_lossy) return;
  const std::vector<std::size_t> parameters = lossy_parameters(layout_);
  const std::vector<LossyTensor> tensors = tensors_of(layout_, parameters);
  const LossyState method(spec_.text, 0, 1);
  group_ = choose_group(method, tensors, rank, nodes, may_slice_);
  lossy_ = afresh(0).lossy;
  advice_.warn(lossy::ineffective_spec_warning(method, tensors));
  if (std::ranges::count(layout_.buckets(), DType::f64, &Bucket::dtype) > 0)
    advice_.warn("lossy methods do not apply to f64 gradients; they are sent without loss");
}

bool TrainingMethod::allows_any_order() const {
  return !spec_.is_lossy || !lossy_->state().spans_model();
}

bool TrainingMethod::may_have_drifted() const {
  return spec_.is_lossy && steps_ > 0 && lossy_->state().resync_interval() > 0;
}

// --- the loop ----------------------------------------------------------------------------------

void TrainingMethod::set_optimizer(const OptimizerSettings& settings,
                                   std::optional<std::size_t> parameter) {
  if (parameter) layout_.check_trained(*parameter);
  optimizers_.set(settings, parameter);
}

SgdSettings TrainingMethod::sgd(std::size_t parameter) {
  layout_.check_trained(parameter);
  is_stopped_ = false;
  if (const auto settings = optimizers_.sgd(parameter)) return *settings;
  fail(ErrorKind::invalid_argument, "sgd: first pass SgdSettings for '{}' to set_optimizer",
       layout_.parameters()[parameter].name);
}

AdamSettings TrainingMethod::adam(std::size_t parameter) {
  layout_.check_trained(parameter);
  is_stopped_ = false;
  // The method has already counted the step that the optimizer is about to take.
  const std::uint64_t steps = spec_.is_lossy ? lossy_->state().step() : 0;
  if (const auto settings = optimizers_.adam(parameter, std::max<std::uint64_t>(steps, 1) - 1))
    return *settings;
  fail(ErrorKind::invalid_argument, "adam: first pass AdamSettings for '{}' to set_optimizer",
       layout_.parameters()[parameter].name);
}

void TrainingMethod::set_loss_scale(std::optional<double> scale) {
  if (scale && (std::isnan(*scale) || *scale < FLT_MIN || *scale > FLT_MAX))
    fail(ErrorKind::invalid_argument, "the loss scale must be above 0 and finite, not {}", *scale);
  loss_scale_ = scale;
}

void TrainingMethod::watch(std::span<const std::size_t> held) {
  if (lossy_) lossy_->observer().watch(held);
}

bool TrainingMethod::is_awaited(std::size_t parameter) const {
  return spec_.is_lossy && lossy_->observer().is_awaited(parameter);
}

void TrainingMethod::note_left(std::span<const SeenGradient> gradients) {
  if (lossy_) lossy_->observer().note_left(gradients);
}

void TrainingMethod::note_applied(std::span<const SeenGradient> gradients) {
  if (lossy_) lossy_->observer().note_applied(gradients);
}

void TrainingMethod::discard() {
  if (!lossy_) return;
  lossy_->observer().discard();
  optimizers_.mark_read();
  is_stopped_ = false;
}

Bytes TrainingMethod::journal(bool with_settings) {
  const Bytes events = lossy_->loop().journal(loss_scale_);
  Bytes journal;
  ByteWriter out(journal);
  out.varint(events.size());
  out.bytes(events);
  if (with_settings) optimizers_.write(out);
  return journal;
}

void TrainingMethod::follow(ByteSpan journal) {
  if (journal.empty()) return;
  ByteReader in(journal);
  loss_scale_ = lossy_->observer().follow(in.bytes("events", in.varint("size")));
  if (in.left() > 0) optimizers_.take(in);
  optimizers_.mark_read();
  is_stopped_ = false;
}

// --- a step ------------------------------------------------------------------------------------

std::optional<Error> TrainingMethod::begin_step(Bytes* journal) {
  if (!spec_.is_lossy) return std::nullopt;
  LossyMeans& lossy = *lossy_;
  if (journal != nullptr) {
    is_stopped_ |= optimizers_.are_unread() && !lossy.observer().is_watching();
    optimizers_.hand_over(lossy);
    lossy.observer().assume_step();
    *journal = this->journal(/*with_settings=*/false);
  }
  lossy.begin_step(loss_scale_);
  if (steps_ == 0 && spec_.has_state && optimizers_.have_history()) {
    advice_.warn(
        "the optimizer has taken steps before, but the method starts from its beginning. If this "
        "job resumes a lossy run, its residuals are lost and any warm-up is repeated. Call save() "
        "on every rank, and load() before the first step");
  }
  if (!is_stopped_) return std::nullopt;
  return Error(
      ErrorKind::invalid_argument,
      formatted("{} changes the momentum with which its means must be applied; apply each with the "
                "settings from sgd(i) or adam(i), or call discard() to skip a batch",
                spec_.text.substr(0, spec_.text.find('\n'))));
}

std::optional<Error> TrainingMethod::commit(std::uint32_t findings,
                                            const std::vector<bool>& is_used,
                                            std::span<std::uint8_t> buffer) {
  if (lossy_) {
    if (std::optional<Error> refusal = lossy_->commit(findings, is_used, buffer)) return refusal;
    optimizers_.adapt(*lossy_, is_used);
  }
  ++steps_;
  return std::nullopt;
}

void TrainingMethod::fail_step() {
  if (lossy_) lossy_->fail_step();
}

bool TrainingMethod::is_resync_due() const {
  if (!spec_.is_lossy || lossy_->has_overflowed()) return false;
  const LossyState& state = lossy_->state();
  return state.resync_interval() > 0 && state.step() % state.resync_interval() == 0;
}

// --- checkpoints -------------------------------------------------------------------------------

SavedAverager TrainingMethod::saved_head() const {
  SavedAverager saved;
  saved.steps = steps_;
  if (!spec_.is_lossy) return saved;
  saved.group = lossy_->group();
  for (const std::size_t p : lossy_->parameters())
    saved.names.push_back(layout_.parameters()[p].name);
  return saved;
}

void TrainingMethod::save(std::span<const SeenGradient> left, const ByteSink& sink) const {
  SavedAverager saved = saved_head();
  const auto settlement = lossy_ ? lossy_->observer().save(left) : nullptr;
  if (lossy_) saved.history = settlement->history();
  sink(saved.head());
  if (lossy_) lossy_->state().save(sink);
}

LoadedState TrainingMethod::read(ByteSpan bytes, const std::optional<LocalGroup>& group) {
  const SavedAverager own = saved_head();
  SavedAverager saved = group ? own : SavedAverager::parse(bytes);
  if (group) {
    saved.steps.reset();
    saved.group = *group;
    saved.state = bytes;
  }
  if (saved.state.empty() && spec_.is_lossy && !group) {
    fail(ErrorKind::invalid_argument,
         "the state was saved under a lossless spec; to go on with {}, load no state", spec_.text);
  }
  if (!spec_.is_lossy) {
    if (saved.state.empty()) return {.steps = saved.steps.value_or(0), .lossy = nullptr};
    fail(ErrorKind::invalid_argument,
         "the state is that of a lossy method, whose residuals {} would lose; to go on without "
         "them, load no state",
         spec_.text);
  }
  check_owner(saved, own);
  if (!group) add_bare_tensors(saved, own);
  check_parameters(saved, own);
  LoadedState loaded = begin_reading(saved, lossy::parse_state(saved.state));
  lossy::finish_loading(std::exchange(loaded.pending, {}));
  return loaded;
}

LoadedState TrainingMethod::begin_reading(const SavedAverager& saved, lossy::SavedState state) {
  LoadedState loaded{
      .steps = saved.steps.value_or(state.step),
      .lossy = std::make_unique<LossyMeans>(spec_, layout_, saved.group, advice_),
  };
  loaded.pending = lossy::begin_loading(loaded.lossy->state(), std::move(state));
  loaded.lossy->loop().load(saved.history);
  return loaded;
}

LoadedState TrainingMethod::read(const SavedJob& job, unsigned rank,
                                 const std::vector<std::uint32_t>& nodes) {
  if (job.ranks == 0) fail(ErrorKind::invalid_argument, "saved: no state is given");
  const SavedRank file = job.read(rank % job.ranks);
  const SavedAverager saved = SavedAverager::parse(file.bytes);
  if (!spec_.is_lossy || saved.state.empty()) {
    for (std::size_t other = rank + nodes.size(); other < job.ranks; other += nodes.size()) {
      if (SavedAverager::parse(job.read(static_cast<unsigned>(other)).bytes).steps != saved.steps)
        fail(ErrorKind::invalid_argument, "states {} and {} are of different steps", rank, other);
    }
    return read(file.bytes, std::nullopt);
  }
  check_parameters(saved, saved_head());
  const std::vector<LossyTensor> tensors = tensors_of(layout_, lossy_->parameters());
  return read(reshard(job, spec_.text, tensors, rank, nodes, may_slice_).bytes, std::nullopt);
}

std::optional<LoadedState> TrainingMethod::read_what_fits(const SavedJob& job, unsigned rank,
                                                          const std::vector<std::uint32_t>& nodes) {
  SavedRank file = job.read(rank % job.ranks);
  SavedAverager saved = SavedAverager::parse(file.bytes);
  lossy::SavedState state = lossy::parse_state(saved.state);
  LossyState outline(spec_.text, 0, 1);
  try {
    lossy::SavedState head = state;
    head.tensors.clear();
    outline.load(outline.without_tensors(lossy::serialize_state(head)));
  } catch (const Error& error) {
    if (error.kind() == ErrorKind::invalid_argument) return std::nullopt;
    throw;
  }
  const std::vector<LossyTensor> tensors = tensors_of(layout_, lossy_->parameters());
  if (!has_same_layout(saved, outline, tensors, nodes, may_slice_)) {
    file = reshard(job, spec_.text, tensors, rank, nodes, may_slice_);
    saved = SavedAverager::parse(file.bytes);
    state = lossy::parse_state(saved.state);
  }
  check_owner(saved, saved_head());
  LoadedState loaded = begin_reading(saved, std::move(state));
  loaded.source = file.owner;
  return loaded;
}

LoadedState TrainingMethod::afresh(std::uint64_t steps) {
  if (!spec_.is_lossy) return {.steps = steps, .lossy = nullptr};
  return {.steps = steps, .lossy = std::make_unique<LossyMeans>(spec_, layout_, group_, advice_)};
}

void TrainingMethod::resume(LoadedState loaded) {
  steps_ = loaded.steps;
  advice_.warn(loaded.warning);
  if (!loaded.lossy) return;
  // The residuals lie where the saved group has put them, so the resumed job keeps that group.
  if (loaded.lossy->group().nodes != group_.nodes)
    advice_.warn("the checkpoint groups the ranks differently, which may be slower");
  optimizers_.reset();
  is_stopped_ = false;
  lossy_ = std::move(loaded.lossy);
  lossy::finish_loading(loaded.pending);
}

}  // namespace gradwire::training::host
