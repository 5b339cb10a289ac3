#include "mpi/averager/state.h"

#include <algorithm>
#include <bit>
#include <chrono>
#include <cstring>
#include <numeric>
#include <system_error>

#include "base/fail.h"
#include "mpi/control/allreduce_call.h"
#include "mpi/control/comparison.h"
#include "training/elements.h"
#include "training/nodes.h"

namespace gradwire::mpi {
namespace {

constexpr const char* kAveragerName = "GradientAverager";

}  // namespace

GradientAverager::State::State(MPI_Comm comm, std::string_view spec,
                               std::vector<ParameterInfo> parameters)
    : method_([&]() -> std::unique_ptr<training::host::TrainingMethod> {
        try {
          return std::make_unique<training::host::TrainingMethod>(spec, std::move(parameters));
        } catch (const std::exception&) {
          refusal_ = current_error();
          return nullptr;
        }
      }()),
      ranks_(comm),
      replicas_(meet()),
      sibling_(ranks_, record_.id),
      reducer_(*method_),
      plain_bytes_(training::plain_bytes(training::Ring::of_nodes, nodes(), ranks_.rank(),
                                         layout().bytes())),
      order_(layout().buckets().size()),
      is_used_(layout().parameters().size()),
      has_several_nodes_(std::ranges::max(nodes()) > 0) {
  std::iota(order_.rbegin(), order_.rend(), std::size_t{0});
  ranks_.agree(kAveragerName, [&] {
    method_->locate(ranks_.rank(), nodes());
    reducer_.connect(ranks_.channel().communicator());
    return "";
  });
}

const training::host::Layout& GradientAverager::State::meet() {
  record_.id = ranks_.gather(kAveragerName, [&](std::uint64_t& stamp) {
    stamp = record_.writer = next_stamp();
    return refusal_ ? throw Error(*refusal_) : method_->describe();
  })[0];
  return layout();
}

std::shared_ptr<void> GradientAverager::State::own_buffer() {
  if (buffer_) return buffer_;
  const Communicator& communicator = ranks_.channel().communicator();
  if (communicator.shares_memory()) {
    if (const auto own = communicator.memory().make_buffer(layout().bytes()))
      return buffer_ = {own, own->bytes().data()};
  }
  constexpr std::align_val_t kAlignment{64};
  buffer_ = {::operator new(layout().bytes(), kAlignment),
             [](void* data) { ::operator delete(data, kAlignment); }};
  std::memset(buffer_.get(), 0, layout().bytes());
  return buffer_;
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

Membership& GradientAverager::State::ranks(const char* call) {
  check_between_steps(call);
  if (is_finalized()) fail(ErrorKind::invalid_argument, "{}: called after MPI_Finalize", call);
  if (ranks_.is_listening())
    fail(ErrorKind::transport, "{}: another averager has failed in join_all", call);
  return ranks_;
}

// --- a step ------------------------------------------------------------------------------------

void GradientAverager::State::begin(FlatBuffer gradients, std::optional<std::uint64_t> samples,
                                    bool overlaps) {
  ranks("begin");
  sibling_.begin_step();
  gradients_ = gradients.bytes();
  std::optional<Error> refusal;
  Bytes journal;
  try {
    if (std::exchange(needs_resync_, false) && !ranks_.has_joined()) {
      method_->advice().warn(
          "this method lets the ranks' weights drift apart; call resync after every step");
    }
    refusal = method_->begin_step(ranks_.has_joined() ? nullptr : &journal);
    if (overlaps && !thread_) start_thread();
    make_step(samples, journal);
  } catch (const std::exception&) {
    refusal = current_error();
    make_step(samples, journal);
  }
  if (refusal) step_->fail(*refusal);
  step_->start();
  if (!overlaps || !thread_) return;
  thread_->lend(*step_);
  if (step_->counts_samples()) thread_->wake();
}

void GradientAverager::State::make_step(std::optional<std::uint64_t> samples, ByteSpan journal) {
  Bytes details{static_cast<std::uint8_t>(samples ? 1 : 0)};
  ByteWriter(details).bytes(journal);
  ranks_.announce(Membership::Activity::step, details);
  step_ = std::make_unique<Step>(
      layout(), reducer_, ranks_, replicas_, gradients_,
      Step::Plan{
          .order = order_,
          .may_reorder = method_->allows_any_order() && std::has_single_bit(stats_.steps + 1),
          .is_serial = !method_->allows_any_order(),
          .samples = samples,
      });
}

void GradientAverager::State::start_thread() {
  const char* reason = obstacle_to_threads();
  try {
    if (reason == nullptr) thread_ = std::make_unique<StepThread>();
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
  sibling_.end_step();
  stats_.wait_seconds +=
      std::chrono::duration<double>(std::chrono::steady_clock::now() - start).count();
  count(step->stats());
  if (step->error()) method_->fail_step();
  const std::optional<Error> error =
      step->error() ? step->error()
                    : method_->commit(step->findings(), step->is_used(), gradients_);
  replicas_.end_step(/*has_succeeded=*/!error);
  if (error) {
    ++stats_.failed_steps;
    throw Error(*error);
  }
  ++stats_.steps;
  stats_.algorithm = step->stats().algorithm;
  stats_.original_bytes += plain_bytes_;
  order_ = step->next_order();
  is_used_ = step->is_used();
  replicas_.set_has_strays(step->has_strays());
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
  step_->end_pass();
  ranks_.channel().wait(*step_);
  step_->compare_samples();
  ranks_.end(*step_);
}

void GradientAverager::State::count(const ExchangeStats& sent) {
  stats_.sent_bytes +=
      has_several_nodes_ ? sent.between_nodes : sent.to_owners.sent() + sent.from_owners.sent();
}

// --- other collectives -------------------------------------------------------------------------

void GradientAverager::State::resync(std::span<std::uint8_t> weights) {
  if (!needs_resync_) return;
  ranks("resync").announce(Membership::Activity::resync);
  // The weights of a rank that has joined are out of date, and must not count.
  Comparison census("resync", [&] {
    layout().check_buffer("weights", weights);
    return "";
  });
  ranks_.run(census);
  const double factor = weighting_of(ranks_.attendance(), ranks_.rank()).factor;
  for (const training::host::Bucket& bucket : layout().buckets()) {
    training::weigh_elements(factor, bucket.dtype, bucket.part_of(weights));
    const Options options = reducer_.lossless_options(bucket);
    const AllreduceCall::Arguments arguments{
        .recvbuf = bucket.part_of(weights).data(),
        .count = static_cast<MPI_Count>(bucket.bytes / element_size(bucket.dtype)),
        .datatype = bucket.dtype,
    };
    AllreduceCall call(arguments, options, "resync");
    ranks_.run(call);
    count(call.stats());
  }
  needs_resync_ = false;
}

void GradientAverager::State::load(const char* call,
                                   const std::function<training::host::LoadedState()>& read) {
  method_->resume(read_together(ranks(call), call, read));
  needs_resync_ = false;
}

void GradientAverager::State::load(const char* call, const training::host::SavedJob& job) {
  load(call, [&] { return method_->read(job, ranks_.rank(), nodes()); });
}

}  // namespace gradwire::mpi
