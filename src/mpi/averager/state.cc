#include "mpi/averager/state.h"

#include <algorithm>
#include <bit>
#include <chrono>
#include <numeric>
#include <system_error>

#include "base/fail.h"
#include "mpi/averager/elements.h"
#include "training/nodes.h"

namespace gradwire::mpi {
namespace {

constexpr const char* kAveragerName = "GradientAverager";

}  // namespace

GradientAverager::State::State(MPI_Comm comm, std::string_view spec,
                               std::vector<ParameterInfo> parameters)
    : team_(comm, kAveragerName,
            [&] {
              method_ = std::make_unique<TrainingMethod>(spec, std::move(parameters));
              return method_->describe();
            }),
      replicas_(layout()),
      plain_bytes_(training::plain_bytes(training::Ring::of_nodes, team_.nodes(), team_.rank(),
                                         layout().bytes())),
      order_(layout().buckets().size()),
      is_used_(layout().parameters().size()),
      has_several_nodes_(std::ranges::max(team_.nodes()) > 0) {
  std::iota(order_.rbegin(), order_.rend(), std::size_t{0});
  team_.agree(kAveragerName, [&] {
    method_->locate(team_.rank(), team_.nodes());
    return "";
  });
}

GradientAverager::State::~State() {
  if (!step_) return;
  if (thread_) thread_->take_back();
  if (is_finalized()) return;
  step_->fail({ErrorKind::transport, "its averager was destroyed in the middle of a step"});
  run_to_end();
}

void GradientAverager::State::check_between_steps(const char* call) const {
  if (step_) fail(ErrorKind::invalid_argument, "{}: a step has begun; call finish first", call);
}

Team& GradientAverager::State::team(const char* call) {
  check_between_steps(call);
  if (is_finalized()) fail(ErrorKind::invalid_argument, "{}: called after MPI_Finalize", call);
  return team_;
}

// --- a step ------------------------------------------------------------------------------------

void GradientAverager::State::begin(FlatBuffer gradients, std::optional<std::uint64_t> samples,
                                    bool overlaps) {
  team("begin");
  gradients_ = gradients.bytes();
  std::optional<Error> refusal;
  try {
    if (std::exchange(needs_resync_, false) && !team_.has_joined()) {
      method_->advice().warn(
          "this method lets the ranks' weights drift apart; call resync after every step");
    }
    refusal = method_->begin_step();
    if (overlaps && !thread_) start_thread();
    make_step(samples);
  } catch (const std::exception&) {
    refusal = current_error();
    make_step(samples);
  }
  if (refusal) step_->fail(*refusal);
  if (!overlaps || !thread_) return;
  const bool counts_samples = step_->counts_samples();
  thread_->lend(*step_);
  if (counts_samples) thread_->wake();
}

void GradientAverager::State::make_step(std::optional<std::uint64_t> samples) {
  Bytes details{static_cast<std::uint8_t>(samples ? 1 : 0)};
  ByteWriter(details).bytes(method_->journal().bytes());
  team_.announce(Team::Task::step, details);
  step_ = std::make_unique<Step>(
      layout(), method_->reducer(), team_, replicas_, gradients_,
      Step::Plan{
          .order = order_,
          // Ranks that disagree on the best order would pay for comparing it in every step.
          .may_reorder = method_->allows_any_order() && std::has_single_bit(stats_.steps + 1),
          .samples = samples,
      });
  method_->journal().clear();
}

void GradientAverager::State::start_thread() {
  const char* reason = "MPI was not started by MPI_Init_thread with MPI_THREAD_SERIALIZED or more";
  try {
    if (thread_level() >= MPI_THREAD_SERIALIZED) thread_ = std::make_unique<StepThread>();
  } catch (const std::system_error&) {
    reason = "no thread could be started";
  }
  if (thread_) return;
  method_->advice().warn(formatted(
      "gradients are exchanged after the backward pass instead of during it, because {}", reason));
}

void GradientAverager::State::ready(std::size_t parameter, bool is_used) {
  if (!step_) fail(ErrorKind::invalid_argument, "ready: no step has begun");
  if (step_->mark_ready(parameter, is_used) && thread_) thread_->wake();
}

void GradientAverager::State::finish(std::optional<std::string_view> failure) {
  if (!step_) fail(ErrorKind::invalid_argument, "finish: no step has begun");
  const auto start = std::chrono::steady_clock::now();
  if (failure) step_->fail({ErrorKind::invalid_argument, std::string(*failure)});
  if (thread_) thread_->take_back();
  run_to_end();
  const std::unique_ptr<Step> step = std::move(step_);
  stats_.wait_seconds +=
      std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count();
  for (const ExchangeStats& sent : step->stats()) count(sent);
  const std::optional<Error> error = method_->end_step(*step, gradients_);
  replicas_.end_step(/*has_succeeded=*/!error);
  if (error) {
    ++stats_.failed_steps;
    throw Error(*error);
  }
  ++stats_.steps;
  stats_.original_bytes += plain_bytes_;
  order_ = step->next_order();
  is_used_ = step->is_used();
  needs_resync_ = method_->is_resync_due();
}

void GradientAverager::State::average(FlatBuffer gradients, std::optional<std::uint64_t> samples) {
  begin(gradients, samples, /*overlaps=*/false);
  for (const std::size_t bucket : order_)
    for (const std::size_t parameter : layout().buckets()[bucket].parameters)
      step_->mark_ready(parameter, /*is_used=*/true);
  finish({});
}

/// The caller has nothing else to do by now, so it polls without the thread's pauses.
void GradientAverager::State::run_to_end() {
  step_->close();
  for (unsigned idle_rounds = 0;;) {
    const Step::Progress progress = step_->advance();
    if (progress == Step::Progress::done) return;
    idle_rounds = progress == Step::Progress::moved ? 0 : idle_rounds + 1;
    if (idle_rounds > 0) back_off(idle_rounds);
  }
}

void GradientAverager::State::count(const ExchangeStats& sent) {
  stats_.sent_bytes +=
      has_several_nodes_ ? sent.between_nodes : sent.to_owners.sent() + sent.from_owners.sent();
}

// --- other collectives -------------------------------------------------------------------------

void GradientAverager::State::resync(std::span<std::uint8_t> weights) {
  if (!needs_resync_) return;
  team("resync").announce(Team::Task::resync);
  // The weights of a rank that has joined are out of date, and must not count.
  const std::shared_ptr<Operation> census = team_.run(make_call("resync", [&] {
    layout().check_buffer("weights", weights);
    return "";
  }));
  const double factor = Weighting::of(census->attendance(), team_.rank()).factor;
  for (const Bucket& bucket : layout().buckets()) {
    weigh_elements(factor, bucket.dtype, bucket.part_of(weights));
    Call call =
        method_->reducer().lossless_call(bucket, bucket.dtype, bucket.part_of(weights).data());
    call.name = "resync";
    count(team_.run(std::move(call))->stats());
  }
  needs_resync_ = false;
}

void GradientAverager::State::load(const char* call, const std::function<LoadedState()>& read) {
  LoadedState loaded;
  team(call).gather(call, [&](std::uint64_t& /*number*/) {
    loaded = read();
    return loaded.describe();
  });
  if (loaded.lossy) {
    loaded.lossy->check_same_run([&](std::uint64_t own) {
      return team_.gather(call, [own](std::uint64_t& number) {
        number = std::min(own, Attendance::kLargestNumber);
        return "";
      });
    });
  }
  method_->resume(std::move(loaded));
  needs_resync_ = false;
}

void GradientAverager::State::load(const char* call, const SavedJob& job) {
  load(call, [&] { return method_->read(job, team_.rank(), team_.nodes()); });
}

// --- joining -----------------------------------------------------------------------------------

std::optional<int> GradientAverager::State::join(std::span<std::uint8_t> gradients) {
  team("join");
  bool has_followed = false;
  try {
    while (const std::optional<Team::Briefing> briefing = team_.listen()) {
      has_followed = true;
      try {
        if (gradients.size() != layout().bytes() || gradients.data() == nullptr) {
          const std::string reason =
              formatted("gradients: {} bytes given, but the parameters have {}", gradients.size(),
                        layout().bytes());
          team_.run({.name = "join", .error = Error(ErrorKind::transport, reason)});
        } else if (briefing->task == Team::Task::step) {
          follow_step(briefing->details, gradients);
        } else if (briefing->task == Team::Task::resync) {
          needs_resync_ = true;
          resync(gradients);
        } else {
          team_.follow(*briefing);
        }
      } catch (const Error& error) {
        // The others go on with their next batch.
        if (error.kind() == ErrorKind::transport) throw;
      }
    }
  } catch (...) {
    team_.end_join();
    throw;
  }
  const std::optional<unsigned> leader = team_.end_join();
  if (!leader) return std::nullopt;
  const int root = static_cast<int>(*leader);
  if (method_->is_lossy()) {
    const Bytes journal = team_.broadcast_bytes("journal", method_->journal().bytes(), root);
    if (has_followed) method_->replay(journal, gradients);
  }
  return root;
}

void GradientAverager::State::follow_step(ByteSpan details, std::span<std::uint8_t> gradients) {
  const bool has_samples = details.front() != 0;
  std::optional<Error> failure;
  try {
    method_->replay(details.subspan(1), gradients);
  } catch (const std::exception&) {
    failure = current_error();
  }
  begin(gradients, has_samples ? std::optional<std::uint64_t>(0) : std::nullopt,
        /*overlaps=*/false);
  if (failure) step_->fail(*failure);
  finish({});
}

}  // namespace gradwire::mpi
