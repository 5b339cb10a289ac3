#include "mpi/averager/method.h"

#include <algorithm>
#include <sstream>

#include "base/fail.h"
#include "base/hash.h"
#include "mpi/local_group.h"

namespace gradwire::mpi {
namespace {

/// Throws unless the checkpoint is that of the same rank, with the same parameters.
void check_owner(const SavedAverager& saved, const SavedAverager& own) {
  if (saved.group.rank != own.group.rank || saved.group.nodes.size() != own.group.nodes.size()) {
    fail(ErrorKind::invalid_argument,
         "the state is that of rank {} of {}, but this is rank {} of {}; each rank loads its own",
         saved.group.rank, saved.group.nodes.size(), own.group.rank, own.group.nodes.size());
  }
  const auto [theirs, ours] = std::ranges::mismatch(saved.names, own.names);
  if (theirs == saved.names.end() && ours == own.names.end()) return;
  fail(ErrorKind::invalid_argument, "the state has {} where this model trains {}",
       theirs != saved.names.end() ? *theirs : "no parameter",
       ours != own.names.end() ? *ours : "no parameter");
}

}  // namespace

TrainingMethod::TrainingMethod(std::string_view spec, std::vector<ParameterInfo> parameters)
    : spec_(training::TrainingSpec::parse(spec)),
      layout_(std::move(parameters)),
      reducer_(spec_, layout_),
      momenta_(layout_.parameters().size()) {
  if (spec_.is_blockwise()) {
    fail(ErrorKind::invalid_argument,
         "blockwise quantizes on the device, and so works only in Python; qgz does it on the host");
  }
  if (spec_.is_auto())
    advice_.warn("the spec auto measures the link only in Python; here it is the same as lossless");
  std::vector<std::string> names;
  for (const ParameterInfo& parameter : layout_.parameters()) names.push_back(parameter.name);
  spec_.bind_rules(names);
}

std::string TrainingMethod::describe() const {
  return formatted("spec {}\n{}", spec_.text, layout_.describe());
}

void TrainingMethod::locate(unsigned rank, const std::vector<std::uint32_t>& nodes) {
  if (!spec_.is_lossy) return;
  LocalGroup group = choose_group(LossyState(spec_.text, 0, 1),
                                  tensors_of(layout_, lossy_parameters(layout_)), rank, nodes);
  group_nodes_ = group.nodes;
  reducer_.set_lossy(std::make_unique<LossyMeans>(spec_.text, layout_, std::move(group)));
  warn_of_method();
}

// --- the optimizer -----------------------------------------------------------------------------

void TrainingMethod::set_optimizer(const OptimizerSettings& settings,
                                   std::optional<std::size_t> parameter) {
  if (parameter) {
    layout_.check_trained(*parameter);
    momenta_[*parameter].set_optimizer(settings);
  } else {
    for (Momentum& momentum : momenta_) momentum.set_optimizer(settings);
  }
}

SgdSettings TrainingMethod::sgd(std::size_t parameter) const {
  layout_.check_trained(parameter);
  if (const auto settings = momenta_[parameter].sgd()) return *settings;
  fail(ErrorKind::invalid_argument, "sgd: first pass SgdSettings for '{}' to set_optimizer",
       layout_.parameters()[parameter].name);
}

AdamSettings TrainingMethod::adam(std::size_t parameter) const {
  layout_.check_trained(parameter);
  // The method has already counted the step that the optimizer is about to take.
  const std::uint64_t steps = spec_.is_lossy ? reducer_.lossy()->state().step() : 0;
  if (const auto settings = momenta_[parameter].adam(std::max<std::uint64_t>(steps, 1) - 1))
    return *settings;
  fail(ErrorKind::invalid_argument, "adam: first pass AdamSettings for '{}' to set_optimizer",
       layout_.parameters()[parameter].name);
}

// --- a step ------------------------------------------------------------------------------------

bool TrainingMethod::allows_any_order() const {
  return !spec_.is_lossy || !reducer_.lossy()->state().spans_model();
}

void TrainingMethod::begin_step() {
  if (!spec_.is_lossy) return;
  const LossyState& state = reducer_.lossy()->state();
  for (std::size_t p = 0; p < momenta_.size(); ++p) {
    const ParameterInfo& parameter = layout_.parameters()[p];
    if (!parameter.is_trained) continue;
    if (parameter.dtype == DType::f64) {
      momenta_[p].note_bypass(spec_, advice_);
    } else if (state.has_momentum(parameter.name)) {
      reducer_.adjust(p, momenta_[p].hand_over(spec_, advice_));
    }
  }
  if (state.step() == 0 && spec_.has_state &&
      std::ranges::any_of(momenta_, &Momentum::has_history)) {
    advice_.warn(
        "the optimizer has taken steps before, but the method starts from its beginning. If this "
        "job resumes a lossy run, its residuals are lost and any warm-up is repeated. Call save() "
        "on every rank, and load() before the first step");
  }
}

bool TrainingMethod::commit_step(const std::vector<bool>& is_used) {
  if (!spec_.is_lossy) return false;
  LossyMeans& lossy = *reducer_.lossy();
  const auto delays = lossy.commit(is_used);
  for (const std::size_t p : lossy.parameters()) momenta_[p].end_step(delays[p], advice_);
  warn_of_method();
  const std::uint64_t interval = lossy.state().resync_interval();
  return interval > 0 && lossy.state().step() % interval == 0;
}

void TrainingMethod::discard_step() {
  if (spec_.is_lossy) reducer_.lossy()->discard();
}

void TrainingMethod::warn_of_method() {
  const bool with_adam = std::ranges::any_of(momenta_, &Momentum::is_under_adam);
  std::istringstream lines(reducer_.lossy()->state().warning(with_adam));
  for (std::string line; std::getline(lines, line);) advice_.warn(line);
}

// --- checkpoints -------------------------------------------------------------------------------

SavedAverager TrainingMethod::saved_head() const {
  SavedAverager saved;
  if (!spec_.is_lossy) return saved;
  saved.group = reducer_.lossy()->group();
  for (const std::size_t p : reducer_.lossy()->parameters()) {
    saved.names.push_back(layout_.parameters()[p].name);
    saved.had_momentum.push_back(momenta_[p].had_momentum());
  }
  return saved;
}

Bytes TrainingMethod::save() const {
  Bytes bytes = saved_head().head();
  if (spec_.is_lossy)
    reducer_.lossy()->state().save([&bytes](ByteSpan piece) { ByteWriter(bytes).bytes(piece); });
  return bytes;
}

TrainingMethod::Loaded TrainingMethod::read(ByteSpan bytes,
                                            const std::optional<LocalGroup>& group) const {
  const SavedAverager own = saved_head();
  SavedAverager saved = group ? own : SavedAverager::parse(bytes);
  if (group) {
    saved.group = *group;
    saved.state = bytes;
  }
  if (saved.state.empty() && spec_.is_lossy && !group) {
    fail(ErrorKind::invalid_argument,
         "the state was saved under a lossless spec; to go on with {}, load no state", spec_.text);
  }
  if (!spec_.is_lossy) {
    if (saved.state.empty()) return {};
    fail(ErrorKind::invalid_argument,
         "the state is that of a lossy method, whose residuals {} would lose; to go on without "
         "them, load no state",
         spec_.text);
  }
  check_owner(saved, own);
  auto lossy = std::make_unique<LossyMeans>(spec_.text, layout_, saved.group);
  lossy->state().load(saved.state);
  return {.lossy = std::move(lossy), .had_momentum = saved.had_momentum};
}

std::string TrainingMethod::Loaded::describe() const {
  if (!lossy) return "no state";
  const LocalGroup& group = lossy->group();
  return formatted("the state of step {}\nthe local group {:016x}", lossy->state().step(),
                   hash64(bytes_of(group.coders), hash64(bytes_of(group.nodes), group.slices)));
}

void TrainingMethod::resume(Loaded loaded) {
  if (!loaded.lossy) return;
  // The residuals lie where the saved group has put them, so the resumed job keeps that group.
  if (loaded.lossy->group().nodes != group_nodes_)
    advice_.warn("the checkpoint groups the ranks differently, which may be slower");
  const std::vector<std::size_t>& parameters = loaded.lossy->parameters();
  for (std::size_t t = 0; t < parameters.size(); ++t)
    momenta_[parameters[t]].resume(loaded.had_momentum[t]);
  reducer_.set_lossy(std::move(loaded.lossy));
}

}  // namespace gradwire::mpi
