// GradientAverager of gradwire/averager.h.
#include "gradwire/averager.h"

#include <algorithm>
#include <bit>
#include <chrono>
#include <numeric>
#include <system_error>

#include "base/fail.h"
#include "mpi/averager/method.h"
#include "mpi/averager/step_thread.h"
#include "training/nodes.h"

namespace gradwire::mpi {

class GradientAverager::State {
 public:
  State(MPI_Comm comm, std::string_view spec, std::vector<ParameterInfo> parameters)
      : channel_(Channel::duplicate(comm)) {
    const char* const name = "GradientAverager";
    const std::vector<std::uint32_t> nodes = find_nodes(channel_->meet(make_call(name, [&] {
      method_ = std::make_unique<TrainingMethod>(spec, std::move(parameters));
      return method_->describe();
    })));
    channel_->meet(make_call(name, [&] {
      method_->locate(channel_->group().rank, nodes);
      return std::string();
    }));
    node_count_ = std::ranges::max(nodes) + 1;
    plain_bytes_ = training::plain_bytes(training::Ring::of_nodes, nodes, channel_->group().rank,
                                         layout().bytes());
    order_.resize(layout().buckets().size());
    std::iota(order_.rbegin(), order_.rend(), std::size_t{0});
    is_used_.resize(layout().parameters().size());
  }

  ~State() {
    if (!step_) return;
    if (thread_) thread_->take_back();
    if (is_finalized()) return;
    step_->fail({ErrorKind::transport, "its averager was destroyed in the middle of a step"});
    run_to_end();
  }
  State(const State&) = delete;
  State& operator=(const State&) = delete;
  State(State&&) = delete;
  State& operator=(State&&) = delete;

  TrainingMethod& method() const noexcept { return *method_; }
  const Layout& layout() const noexcept { return method_->layout(); }
  const AveragerStats& stats() const noexcept { return stats_; }
  bool is_first_rank() const noexcept { return channel_->group().rank == 0; }
  bool is_used(std::size_t parameter) const { return is_used_[parameter]; }
  bool needs_resync() const noexcept { return needs_resync_; }

  void check_between_steps(const char* call) const {
    if (step_) fail(ErrorKind::invalid_argument, "{}: a step has begun; call finish first", call);
  }

  void begin(FlatBuffer gradients, bool overlaps) {
    check_collective("begin");
    if (std::exchange(needs_resync_, false)) {
      method_->advice().warn(
          "this method lets the ranks' weights drift apart; call resync after every step");
    }
    const std::optional<Error> refusal = method_->begin_step();
    // Ranks that disagree on the best order would pay for comparing it in every step.
    const bool may_reorder = method_->allows_any_order() && std::has_single_bit(stats_.steps + 1);
    if (overlaps && !thread_) start_thread();
    gradients_ = gradients.bytes();
    step_ = std::make_unique<Step>(layout(), method_->reducer(), *channel_, gradients.bytes(),
                                   order_, may_reorder);
    if (refusal) step_->fail(*refusal);
    if (overlaps && thread_) thread_->lend(*step_);
  }

  void ready(std::size_t parameter, bool is_used) {
    if (!step_) fail(ErrorKind::invalid_argument, "ready: no step has begun");
    if (step_->mark_ready(parameter, is_used) && thread_) thread_->wake();
  }

  void finish(std::optional<std::string_view> failure) {
    if (!step_) fail(ErrorKind::invalid_argument, "finish: no step has begun");
    const auto start = std::chrono::steady_clock::now();
    if (failure) step_->fail({ErrorKind::invalid_argument, std::string(*failure)});
    if (thread_) thread_->take_back();
    run_to_end();
    const std::unique_ptr<Step> step = std::move(step_);
    stats_.wait_seconds +=
        std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count();
    for (const ExchangeStats& sent : step->stats()) count(sent);
    if (const std::optional<Error> error = method_->end_step(*step, gradients_)) {
      ++stats_.failed_steps;
      throw Error(*error);
    }
    ++stats_.steps;
    stats_.original_bytes += plain_bytes_;
    order_ = step->next_order();
    is_used_ = step->is_used();
    needs_resync_ = method_->is_resync_due();
  }

  void average(FlatBuffer gradients) {
    begin(gradients, /*overlaps=*/false);
    for (const std::size_t bucket : order_)
      for (const std::size_t parameter : layout().buckets()[bucket].parameters)
        step_->mark_ready(parameter, /*is_used=*/true);
    finish({});
  }

  void resync(std::span<std::uint8_t> weights) {
    if (!needs_resync_) return;
    check_collective("resync");
    for (const Bucket& bucket : layout().buckets()) {
      Call call;
      try {
        layout().check_buffer("weights", weights);
        call =
            method_->reducer().lossless_call(bucket, bucket.dtype, bucket.part_of(weights).data());
      } catch (const Error& error) {
        call.error = error;
      }
      call.name = "resync";
      count(channel_->run(std::move(call)));
    }
    needs_resync_ = false;
  }

  void load(ByteSpan saved, const std::optional<LocalGroup>& group) {
    check_collective("load");
    std::unique_ptr<LossyMeans> loaded;
    channel_->meet(make_call("load", [&] {
      loaded = method_->read(saved, group);
      return loaded ? loaded->describe() : "no state";
    }));
    if (loaded) loaded->check_same_run([this](std::uint64_t own) { return gather(own); });
    method_->resume(std::move(loaded));
    needs_resync_ = false;
  }

 private:
  void check_collective(const char* call) const {
    check_between_steps(call);
    if (is_finalized()) fail(ErrorKind::invalid_argument, "{}: called after MPI_Finalize", call);
  }

  void start_thread() {
    const char* reason =
        "MPI was not started by MPI_Init_thread with MPI_THREAD_SERIALIZED or more";
    try {
      if (thread_level() >= MPI_THREAD_SERIALIZED) thread_ = std::make_unique<StepThread>();
    } catch (const std::system_error&) {
      reason = "no thread could be started";
    }
    if (thread_) return;
    method_->advice().warn(formatted(
        "gradients are exchanged after the backward pass instead of during it, because {}",
        reason));
  }

  /// The caller has nothing else to do by now, so it polls without the thread's pauses.
  void run_to_end() {
    step_->close();
    for (unsigned idle_rounds = 0;;) {
      const Step::Progress progress = step_->advance();
      if (progress == Step::Progress::done) return;
      idle_rounds = progress == Step::Progress::moved ? 0 : idle_rounds + 1;
      if (idle_rounds > 0) back_off(idle_rounds);
    }
  }

  void count(const ExchangeStats& sent) {
    stats_.sent_bytes +=
        node_count_ > 1 ? sent.between_nodes : sent.to_owners.sent() + sent.from_owners.sent();
  }

  /// Returns each rank's number. This is a collective.
  std::vector<std::uint64_t> gather(std::uint64_t own) {
    constexpr std::size_t kParts = sizeof own;  // Sums of floats keep a byte each exactly.
    const Group& group = channel_->group();
    std::vector<float> parts(kParts * group.world);
    std::ranges::copy(std::bit_cast<std::array<std::uint8_t, kParts>>(own),
                      &parts[kParts * group.rank]);
    const Options options;
    const Arguments arguments{
        .sendbuf = MPI_IN_PLACE,
        .recvbuf = parts.data(),
        .count = std::ssize(parts),
        .op = MPI_SUM,
        .options = options,
    };
    Call call = make_call(arguments, DType::f32);
    call.name = "load";
    channel_->run(std::move(call));
    std::vector<std::uint64_t> numbers(group.world);
    for (std::size_t i = 0; i < parts.size(); ++i)
      numbers[i / kParts] = (numbers[i / kParts] << 8U) | static_cast<std::uint64_t>(parts[i]);
    return numbers;
  }

  std::shared_ptr<Channel> channel_;
  std::unique_ptr<TrainingMethod> method_;
  unsigned node_count_ = 1;
  std::uint64_t plain_bytes_ = 0;   ///< A step would send these without compression.
  std::vector<std::size_t> order_;  ///< The next step exchanges the buckets in this order.
  std::vector<bool> is_used_;
  bool needs_resync_ = false;
  AveragerStats stats_;
  std::span<std::uint8_t> gradients_;
  std::unique_ptr<Step> step_;
  std::unique_ptr<StepThread> thread_;
};

GradientAverager::GradientAverager(MPI_Comm comm, std::string_view spec,
                                   std::vector<ParameterInfo> parameters)
    : state_(std::make_unique<State>(comm, spec, std::move(parameters))) {}
GradientAverager::~GradientAverager() = default;
GradientAverager::GradientAverager(GradientAverager&&) noexcept = default;
GradientAverager& GradientAverager::operator=(GradientAverager&&) noexcept = default;

bool GradientAverager::is_lossy() const noexcept { return state_->method().is_lossy(); }

std::size_t GradientAverager::bytes() const noexcept { return state_->layout().bytes(); }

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
  const Layout& layout = state_->layout();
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
  note_seen_applied(seen);
}

void GradientAverager::discard() {
  state_->check_between_steps("discard");
  state_->method().discard();
}

void GradientAverager::watch(std::span<const std::size_t> held) {
  state_->check_between_steps("watch");
  state_->method().watch(held);
}

bool GradientAverager::is_awaited(std::size_t parameter) const {
  state_->layout().check_trained(parameter);
  return state_->method().is_awaited(parameter);
}

void GradientAverager::note_seen_left(std::span<const SeenGradient> gradients) {
  state_->check_between_steps("note_seen_left");
  state_->method().note_left(gradients);
}

void GradientAverager::note_seen_applied(std::span<const SeenGradient> gradients) {
  state_->check_between_steps("note_seen_applied");
  state_->method().note_applied(gradients);
}

void GradientAverager::average(FlatBuffer gradients) { state_->average(gradients); }

void GradientAverager::begin(FlatBuffer gradients) { state_->begin(gradients, /*overlaps=*/true); }

void GradientAverager::ready(std::size_t parameter, bool is_used) {
  state_->ready(parameter, is_used);
}

void GradientAverager::finish(std::optional<std::string_view> failure) { state_->finish(failure); }

bool GradientAverager::is_used(std::size_t parameter) const {
  state_->layout().check_trained(parameter);
  return state_->is_used(parameter);
}

void GradientAverager::resync(FlatBuffer weights) { state_->resync(weights.bytes()); }
bool GradientAverager::needs_resync() const noexcept { return state_->needs_resync(); }
AveragerStats GradientAverager::stats() const noexcept { return state_->stats(); }

std::vector<std::string> GradientAverager::take_warnings() {
  std::vector<std::string> warnings = state_->method().take_warnings();
  if (!state_->is_first_rank()) warnings.clear();
  return warnings;
}

std::vector<std::uint8_t> GradientAverager::save() const { return save_seen({}); }

std::vector<std::uint8_t> GradientAverager::save_seen(std::span<const SeenGradient> left) const {
  state_->check_between_steps("save");
  return state_->method().save(left);
}

void GradientAverager::load(std::span<const std::uint8_t> saved,
                            const std::optional<LocalGroup>& group) {
  state_->load(saved, group);
}

}  // namespace gradwire::mpi
