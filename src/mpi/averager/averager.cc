// GradientAverager of gradwire/averager.h, and its part in gradwire/detail/averager.h, apart from
// saving and loading.
#include "gradwire/averager.h"

#include "base/formatted.h"
#include "gradwire/detail/averager.h"
#include "mpi/averager/state.h"
#include "mpi/control/other_calls.h"

namespace gradwire::mpi {

GradientAverager::GradientAverager(MPI_Comm comm, std::string_view spec,
                                   std::vector<ParameterInfo> parameters)
    : state_(std::make_unique<State>(comm, spec, std::move(parameters))) {}
GradientAverager::~GradientAverager() = default;
GradientAverager::GradientAverager(GradientAverager&&) noexcept = default;
GradientAverager& GradientAverager::operator=(GradientAverager&&) noexcept = default;

int detail::Averager::rank() const noexcept { return static_cast<int>(state_->rank()); }

bool detail::Averager::is_lossy() const noexcept { return state_->method().is_lossy(); }

std::size_t GradientAverager::bytes() const noexcept { return state_->layout().bytes(); }

std::shared_ptr<void> GradientAverager::own_buffer() { return state_->own_buffer(); }

std::size_t GradientAverager::offset(std::size_t parameter) const {
  state_->layout().check_trained(parameter);
  return state_->layout().offset(parameter);
}

void GradientAverager::set_optimizer(const OptimizerSettings& settings,
                                     std::optional<std::size_t> parameter) {
  state_->method().set_optimizer(settings, parameter);
}

SgdSettings GradientAverager::sgd(std::size_t parameter) const {
  return state_->method().sgd(parameter);
}

AdamSettings GradientAverager::adam(std::size_t parameter) const {
  return state_->method().adam(parameter);
}

void GradientAverager::set_loss_scale(std::optional<double> scale) {
  state_->check_between_steps("set_loss_scale");
  state_->method().set_loss_scale(scale);
}

void GradientAverager::note_applied(FlatBuffer gradients) {
  state_->check_between_steps("note_applied");
  const training::host::Layout& layout = state_->layout();
  layout.check_buffer("gradients", gradients.bytes());
  std::vector<SeenGradient> seen;
  for (std::size_t p = 0; p < layout.parameters().size(); ++p) {
    if (!layout.parameters()[p].is_trained) continue;
    seen.push_back({
        .parameter = p,
        .exists = state_->is_used(p),
        .values = layout.part_of(gradients.bytes(), p),
    });
  }
  state_->method().note_applied(seen);
}

void GradientAverager::discard() {
  state_->check_between_steps("discard");
  state_->method().discard();
}

void detail::Averager::watch(std::span<const std::size_t> held) {
  state_->check_between_steps("watch");
  state_->method().watch(held);
}

bool detail::Averager::is_awaited(std::size_t parameter) const {
  state_->layout().check_trained(parameter);
  return state_->method().is_awaited(parameter);
}

void detail::Averager::note_seen_left(std::span<const SeenGradient> gradients) {
  state_->check_between_steps("note_seen_left");
  state_->method().note_left(gradients);
}

void detail::Averager::note_seen_applied(std::span<const SeenGradient> gradients) {
  state_->check_between_steps("note_seen_applied");
  state_->method().note_applied(gradients);
}

void GradientAverager::average(FlatBuffer gradients, std::optional<std::uint64_t> samples) {
  state_->average(gradients, samples);
}

void GradientAverager::begin(FlatBuffer gradients, std::optional<std::uint64_t> samples) {
  state_->begin(gradients, samples, /*overlaps=*/true);
}

void GradientAverager::ready(std::size_t parameter, bool is_used) {
  state_->ready(parameter, is_used);
}

void GradientAverager::finish(std::optional<std::string_view> failure) { state_->finish(failure); }

bool GradientAverager::is_used(std::size_t parameter) const {
  state_->layout().check_trained(parameter);
  return state_->is_used(parameter);
}

double GradientAverager::mean(double value, std::uint64_t samples) {
  mean(std::span(&value, 1), samples);
  return value;
}

void GradientAverager::mean(std::span<double> values, std::uint64_t samples) {
  average_values(state_->ranks("mean"), values, samples);
}

std::optional<int> GradientAverager::join(FlatBuffer gradients) {
  return join_all({{.averager = this, .gradients = gradients}}).front();
}

std::vector<std::optional<int>> join_all(const std::vector<Joiner>& joiners) {
  return GradientAverager::State::join_all(joiners);
}

void GradientAverager::broadcast(std::string_view name, std::span<const FlatBuffer> parts,
                                 int root) {
  broadcast_parts(state_->ranks("broadcast"), name, parts, root);
}

std::vector<std::uint8_t> detail::Averager::broadcast_bytes(std::string_view name,
                                                            std::vector<std::uint8_t> bytes,
                                                            int root) {
  return broadcast_any_bytes(state_->ranks("broadcast"), name, std::move(bytes), root);
}

void detail::Averager::agree(std::string_view name, const std::function<std::string()>& work) {
  state_->ranks("agree").agree(name, work);
}

void GradientAverager::set_options(std::vector<SharedOption> options) {
  state_->check_between_steps("set_options");
  state_->replicas().set_options(std::move(options));
}

void GradientAverager::note_weights(FlatBuffer weights) {
  state_->layout().check_buffer("weights", weights.bytes());
  note_weights(training::host::flat_weight_reader(state_->layout(), weights.bytes()));
}

void GradientAverager::note_weights(const WeightReader& read) {
  state_->check_between_steps("note_weights");
  const training::host::TrainingMethod& method = state_->method();
  if (!method.may_have_drifted()) state_->replicas().weights().take(read, method.steps());
}

std::vector<std::size_t> detail::Averager::compare_weights(const WeightReader& read,
                                                           std::span<const std::size_t> among) {
  const Membership& ranks = state_->ranks("compare_weights");
  for (const std::size_t parameter : among) state_->layout().check_trained(parameter);
  training::host::Replicas& replicas = state_->replicas();
  replicas.tolerate_strays();
  std::vector<std::size_t> strays;
  if (replicas.has_strays())
    strays = replicas.take_strays(among, [this](std::span<double> votes) { mean(votes); });
  if (ranks.has_followers()) return {};
  if (strays.empty()) {
    note_weights(read);
  } else {
    replicas.weights().drop();  // It would show the difference that is about to be mended.
  }
  for (const std::size_t parameter : strays) {
    state_->method().advice().warn(formatted(
        "the weights of '{}' differ between the ranks after a step, so all ranks take those of "
        "rank 0 and their optimizer state, now and whenever that happens again. An embedding with "
        "max_norm causes this, and so does a change that only some ranks make",
        state_->layout().parameters()[parameter].name));
  }
  return strays;
}

void GradientAverager::note_buffers(std::vector<std::span<const std::uint8_t>> buffers) {
  state_->replicas().note_buffers(std::move(buffers));
}

std::span<const std::uint8_t> GradientAverager::buffer(std::size_t index) const {
  state_->check_between_steps("buffer");
  return state_->replicas().buffer(index);
}

void GradientAverager::resync(FlatBuffer weights) { state_->resync(weights.bytes()); }
bool detail::Averager::needs_resync() const noexcept { return state_->needs_resync(); }
bool detail::Averager::may_have_drifted() const { return state_->method().may_have_drifted(); }
AveragerStats GradientAverager::stats() const noexcept { return state_->stats(); }

std::vector<std::string> GradientAverager::take_warnings() {
  std::vector<std::string> warnings = state_->method().advice().take();
  if (state_->rank() != 0) warnings.clear();
  return warnings;
}

}  // namespace gradwire::mpi
