#include "gradwire/cuda_averager.h"

#include <algorithm>
#include <bit>
#include <cmath>

#include "base/environment.h"
#include "base/fail.h"
#include "base/hash.h"
#include "device/communicator.h"
#include "device/sparse/bucket.h"
#include "training/host/method.h"

namespace gradwire::cuda {

class BasicAverager::State {
 public:
  using Numbers = std::vector<std::int64_t>;
  using Method = training::host::TrainingMethod;

  State(detail::Handle handle, CUstream_st* stream, std::string_view spec,
        std::vector<ParameterInfo> parameters)
      : ranks_(&device::Communicator::of(handle)),
        stream_(stream),
        nodes_(ranks_->connect(stream)) {
    agree("GradientAverager", [&] {
      method_.emplace(is_disabled() ? "none" : spec, std::move(parameters), /*may_slice=*/false);
      method_->locate(ranks_->rank(), nodes_);
      if (method_->spec().cast) fail(ErrorKind::invalid_argument, "the kernels run no casts");
      if (method_->is_lossy()) prepare_kernels();
      return method_->describe();
    });
    is_used_.resize(layout().parameters().size());
  }

  Method& method() { return *method_; }  // NOLINT(*-optional-access): the constructor sets it
  const training::host::Layout& layout() { return method().layout(); }
  const AveragerStats& stats() const { return stats_; }
  unsigned rank() const { return ranks_->rank(); }
  bool is_used(std::size_t parameter) const { return is_used_[parameter] != 0; }

  Method& between_steps(const char* call) {
    if (gradients_ != 0) fail(ErrorKind::invalid_argument, "{}: a step has begun", call);
    return method();
  }

  void begin(void* gradients) {
    Method& own = between_steps("begin");
    device::gpu_of(device::address_of(gradients));
    ranks_->begin_overlap(stream_);
    Bytes journal;
    failure_ = own.begin_step(&journal);
    gradients_ = device::address_of(gradients);
    is_ready_.assign(is_used_.size(), false);
    std::ranges::fill(is_used_, 0);
    unstarted_ = layout().buckets().size();
  }

  /// All ranks start the buckets from the last to the first.
  void ready(std::size_t parameter, bool is_used) {
    layout().check_trained(parameter);
    if (gradients_ == 0 || is_ready_[parameter])
      fail(ErrorKind::invalid_argument, "ready: call it once per parameter, after begin");
    is_ready_[parameter] = true;
    is_used_[parameter] = is_used ? 1 : 0;
    const auto has_come = [this](std::size_t p) -> bool { return is_ready_[p]; };
    while (unstarted_ > 0 && std::ranges::all_of(bucket(unstarted_ - 1).parameters, has_come))
      start(--unstarted_);
  }

  void finish(std::optional<std::string_view> reason) {
    if (gradients_ == 0) fail(ErrorKind::invalid_argument, "finish: no step has begun");
    for (std::size_t p = is_ready_.size(); p-- > 0;) {
      if (is_ready_[p] || !layout().parameters()[p].is_trained) continue;
      ranks_->device().clear(gradients_ + layout().offset(p), layout().bytes_of(p), stream_);
      ready(p, false);
    }
    if (reason) failure_.emplace(ErrorKind::invalid_argument, std::string(*reason));
    const device::Address gradients = std::exchange(gradients_, 0);
    ranks_->end_overlap(/*completes=*/true);
    commit(gradients, vote());
  }

  void note_applied(const void* gradients) {
    if (!between_steps("note_applied").is_lossy()) return;
    device::gpu_of(device::address_of(gradients));
    std::vector<device::sparse::Row> rows;
    std::vector<mpi::SeenGradient> seen;
    for (const std::size_t p : lossy().parameters()) {
      const DType dtype = layout().parameters()[p].dtype;
      if (layout().bytes_of(p) == 0) continue;
      const device::Address first = device::address_of(gradients) + layout().offset(p);
      rows.push_back(device::sparse::row_of({.address = first, .dtype = dtype},
                                            layout().bytes_of(p) / element_size(dtype)));
      seen.push_back({.parameter = p, .exists = is_used(p)});
    }
    const std::vector<double> squares = memory_->squared_norms(rows);
    for (std::size_t i = 0; i < seen.size(); ++i) seen[i].norm = std::sqrt(squares[i]);
    method().note_applied(seen);
  }

  void load(const char* call, const training::host::SavedJob& job, bool is_whole) {
    Method& own = between_steps(call);
    training::host::LoadedState loaded;
    agree(call, [&] {
      loaded = is_whole ? own.read(job, rank(), nodes_) : own.read(job.read(0).bytes, {});
      const LocalGroup* const group = loaded.lossy ? &loaded.lossy->group() : nullptr;
      if (group != nullptr &&
          (group->nodes != nodes_ || std::ranges::count(group->coders, LocalGroup::kSliced) > 0))
        fail(ErrorKind::invalid_argument, "the state is divided otherwise; call load_all");
      return loaded.describe();
    });
    if (loaded.lossy) loaded.lossy->check_same_run(std::bind_front(&State::gather, this));
    own.resume(std::move(loaded));
  }

 private:
  training::host::LossyMeans& lossy() { return *method().lossy(); }
  const training::host::Bucket& bucket(std::size_t index) { return layout().buckets()[index]; }

  void prepare_kernels() {
    if (const std::string why = device::sparse::why_not_on_device(lossy().state()); !why.empty())
      fail(ErrorKind::invalid_argument, "{}", why);
    memory_ = std::make_shared<device::sparse::Memory>(ranks_->device(), stream_);
    for (std::size_t index = 0; index < layout().buckets().size(); ++index)
      if (lossy().takes(index)) buckets_.try_emplace(index, memory_);
  }

  std::vector<std::uint64_t> gather(std::uint64_t own) {
    Numbers all(nodes_.size(), INT64_MIN);
    all[rank()] = static_cast<std::int64_t>(own);
    ranks_->maximum(all, stream_);
    return {all.begin(), all.end()};
  }

  /// All ranks throw unless the work succeeds everywhere, and returns the same text.
  void agree(const char* call, const std::function<std::string()>& work) {
    std::optional<Error> failure;
    std::uint64_t hash = 0;
    try {
      hash = hash64(bytes_of(work())) | 1U;
    } catch (const Error& error) {
      failure = error;
    }
    const std::vector<std::uint64_t> all = gather(hash);
    if (failure) fail(failure->kind(), "{}: {}", call, failure->what());
    if (const auto failed = std::ranges::find(all, 0U); failed != all.end())
      fail(ErrorKind::invalid_argument, "{} has failed on rank {}", call, failed - all.begin());
    if (const auto other = std::ranges::adjacent_find(all, std::not_equal_to()); other != all.end())
      fail(ErrorKind::transport, "{}: ranks {} and {} differ in their spec, parameters or state",
           call, other - all.begin(), other - all.begin() + 1);
  }

  detail::Call call_on(device::Address first, std::size_t bytes, DType dtype) const {
    return {
        .send = device::pointer_to(first),
        .receive = device::pointer_to(first),
        .count = bytes / element_size(dtype),
        .dtype = dtype,
        .reduction = detail::Reduction::average,
        .stream = stream_,
    };
  }

  /// Averages each tensor onto its coder in the node, or hands it out from there.
  void in_node(detail::Collective collective, device::Address gradients, std::size_t index) {
    std::vector<detail::Call> calls;
    for (const std::size_t p : bucket(index).parameters) {
      if (layout().bytes_of(p) == 0) continue;
      detail::Call& call = calls.emplace_back(
          call_on(gradients + layout().offset(p), layout().bytes_of(p), bucket(index).dtype));
      call.collective = collective;
      call.root =
          static_cast<int>(lossy().group().coders[lossy().observer().tensor_of(p).value_or(0)]);
    }
    ranks_->run_in_node(calls);
  }

  void start(std::size_t index) {
    const training::host::Bucket& own = bucket(index);
    if (!buckets_.contains(index)) {
      const bool codes = method().spec().compress.coder != Coder::stored;
      ranks_->run_or_leave(call_on(gradients_ + own.offset, own.bytes, own.dtype), codes);
      return;
    }
    in_node(detail::Collective::reduce, gradients_, index);
    const LossyBucket& plan = lossy().begin_on_device(index, is_used_);
    device::sparse::Bucket& coded = buckets_.at(index);
    coded.begin(lossy().state(), plan, ranks_->position(),
                {
                    .values = {.address = gradients_ + own.offset, .dtype = own.dtype},
                    .loss_scale = lossy().loss_scale(),
                    .refuses_exact = true,
                    .number = ranks_->next_number(),
                });
    ranks_->add(coded);
  }

  /// The numbers are the rank that has failed, each flag of the findings, and for each parameter
  /// whether it is used and the norm of its mean.
  static constexpr std::size_t kFlags = 3;
  static std::size_t used_at(std::size_t parameter) { return 1 + kFlags + 2 * parameter; }

  Numbers vote() {
    Numbers numbers(used_at(is_used_.size()));
    for (auto& [index, coded] : buckets_) {
      for (const auto& [tensor, norm] : coded.mean_norms()) {
        numbers[used_at(bucket(index).parameters[tensor]) + 1] =
            std::bit_cast<std::int64_t>(std::fabs(norm));
      }
      lossy().end_on_device(index, {}, coded.overflows());
      if (const auto& refusal = coded.refusal(); refusal && refusal->kind() != ErrorKind::transport)
        failure_ = failure_.value_or(*refusal);
      stats_.sent_bytes += coded.stats().to_owners.sent() + coded.stats().from_owners.sent();
      stats_.original_bytes += coded.stats().to_owners.original;
      stats_.repeats += coded.has_repeated() ? 1 : 0;
    }
    numbers[0] = failure_ ? rank() + 1 : 0;
    const std::uint32_t findings = buckets_.empty() ? 0 : lossy().findings();
    for (std::size_t flag = 0; flag < kFlags; ++flag) numbers[1 + flag] = findings >> flag & 1U;
    for (std::size_t p = 0; p < is_used_.size(); ++p) numbers[used_at(p)] = is_used_[p];
    ranks_->maximum(numbers, stream_);
    return numbers;
  }

  void commit(device::Address gradients, const Numbers& votes) {
    if (votes[0] != 0) {
      method().fail_step();
      fail(ErrorKind::invalid_argument, "rank {}: {}", failure_ ? rank() : votes[0] - 1,
           failure_ ? failure_->what() : "its step has failed");
    }
    std::uint32_t findings = 0;
    for (std::size_t flag = 0; flag < kFlags; ++flag)
      findings |= static_cast<std::uint32_t>(votes[1 + flag]) << flag;
    for (std::size_t p = 0; p < is_used_.size(); ++p) is_used_[p] = votes[used_at(p)] != 0 ? 1 : 0;
    for (const auto& [index, coded] : buckets_) {
      std::vector<double> norms;
      for (const std::size_t p : bucket(index).parameters)
        norms.push_back(std::bit_cast<double>(votes[used_at(p) + 1]));
      lossy().end_on_device(index, norms, /*overflows=*/false);
      in_node(detail::Collective::broadcast, gradients, index);
    }
    if (const auto refusal = method().commit(findings, {is_used_.begin(), is_used_.end()}, {}))
      fail(refusal->kind(), "{}", refusal->what());
    ++stats_.steps;
    for (const auto& [index, coded] : buckets_) {
      if (lossy().has_overflowed())  // These bytes are a NaN in every dtype.
        ranks_->device().fill(gradients + bucket(index).offset, 0xff, bucket(index).bytes, stream_);
    }
  }

  device::Communicator* ranks_;
  CUstream_st* stream_;
  std::vector<std::uint32_t> nodes_;
  std::optional<Method> method_;
  std::shared_ptr<device::sparse::Memory> memory_;
  std::map<std::size_t, device::sparse::Bucket> buckets_;
  AveragerStats stats_;
  // These describe the current step.
  device::Address gradients_ = 0;
  std::vector<bool> is_ready_;
  std::vector<std::uint8_t> is_used_;
  std::size_t unstarted_ = 0;
  std::optional<Error> failure_;
};

BasicAverager::BasicAverager(detail::Handle handle, CUstream_st* stream, std::string_view spec,
                             std::vector<ParameterInfo> parameters)
    : state_(std::make_unique<State>(handle, stream, spec, std::move(parameters))) {}
BasicAverager::~BasicAverager() = default;
BasicAverager::BasicAverager(BasicAverager&&) noexcept = default;
BasicAverager& BasicAverager::operator=(BasicAverager&&) noexcept = default;

std::size_t BasicAverager::bytes() const noexcept { return state_->layout().bytes(); }

std::size_t BasicAverager::offset(std::size_t parameter) const {
  state_->layout().check_trained(parameter);
  return state_->layout().offset(parameter);
}

void BasicAverager::set_optimizer(const OptimizerSettings& settings,
                                  std::optional<std::size_t> parameter) {
  state_->method().set_optimizer(settings, parameter);
}

SgdSettings BasicAverager::sgd(std::size_t parameter) const {
  return state_->method().sgd(parameter);
}

AdamSettings BasicAverager::adam(std::size_t parameter) const {
  return state_->method().adam(parameter);
}

void BasicAverager::average(void* gradients) {
  begin(gradients);
  const std::vector<ParameterInfo>& parameters = state_->layout().parameters();
  for (std::size_t p = parameters.size(); p-- > 0;)
    if (parameters[p].is_trained) ready(p);
  finish();
}

void BasicAverager::begin(void* gradients) { state_->begin(gradients); }
void BasicAverager::ready(std::size_t parameter, bool is_used) {
  state_->ready(parameter, is_used);
}
void BasicAverager::finish(std::optional<std::string_view> failure) { state_->finish(failure); }

bool BasicAverager::is_used(std::size_t parameter) const {
  state_->layout().check_trained(parameter);
  return state_->is_used(parameter);
}

void BasicAverager::set_loss_scale(std::optional<double> scale) {
  state_->between_steps("set_loss_scale").set_loss_scale(scale);
}

void BasicAverager::note_applied(const void* gradients) { state_->note_applied(gradients); }
void BasicAverager::discard() { state_->between_steps("discard").discard(); }
AveragerStats BasicAverager::stats() const noexcept { return state_->stats(); }

std::vector<std::string> BasicAverager::take_warnings() {
  std::vector<std::string> warnings = state_->method().advice().take();
  if (state_->rank() != 0) warnings.clear();
  return warnings;
}

std::vector<std::uint8_t> BasicAverager::save() const {
  const State::Method& method = state_->between_steps("save");
  return source_bytes([&method](const ByteSink& sink) { method.save({}, sink); });
}

void BasicAverager::load(std::span<const std::uint8_t> saved) {
  const auto read = [saved](unsigned /*rank*/) {
    return training::host::SavedRank{.bytes = saved, .owner = nullptr};
  };
  state_->load("load", {.ranks = 1, .read = read}, /*is_whole=*/false);
}

void BasicAverager::load_all(std::span<const std::vector<std::uint8_t>> saved) {
  const auto read = [saved](unsigned rank) {
    return training::host::SavedRank{.bytes = saved[rank], .owner = nullptr};
  };
  state_->load("load_all", {.ranks = static_cast<unsigned>(saved.size()), .read = read},
               /*is_whole=*/true);
}

}  // namespace gradwire::cuda
