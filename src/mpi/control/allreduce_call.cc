#include "mpi/control/allreduce_call.h"

#include <algorithm>

#include "base/fail.h"
#include "base/hash.h"
#include "exchange/exact/pieces.h"
#include "exchange/exact/settings.h"
#include "mpi/collectives/direct_allreduce.h"
#include "training/host/host_memory.h"

namespace gradwire::mpi {
namespace {

constexpr std::size_t kMostPlans = 64;
/// In runs of this many elements, the sums within the nodes overlap with the link between them.
constexpr std::uint64_t kRunElementsByNode = std::uint64_t{1} << 22U;
constexpr std::size_t kMostRunningBytes = std::size_t{64} << 20U;

Coding coding_of(const CompressOptions& options) {
  if (options.coder == Coder::stored) return Coding::never;
  return options.level.is_set() || effective_options(options).level != 0 ? Coding::always
                                                                         : Coding::if_it_pays;
}

std::uint64_t hash_of_shapes(const std::vector<BucketTensor>& tensors) {
  std::uint64_t hash = 0;
  for (const BucketTensor& tensor : tensors) hash = hash64(bytes_of(tensor.shape), hash + 1);
  return hash;
}

}  // namespace

AllreduceCall::AllreduceCall(const Arguments& arguments, const Options& options,
                             std::string_view name)
    : arguments_(arguments),
      options_(&options),
      name_(name),
      compress_(effective_options(options.compress)),
      coding_(coding_of(options.compress)) {
  // The caller may free a datatype as soon as a nonblocking call has returned.
  if (const auto* const own = std::get_if<DType>(&arguments.datatype)) {
    dtype_ = *own;
  } else if (const auto known = dtype_of(std::get<MPI_Datatype>(arguments.datatype))) {
    dtype_ = *known;
  } else {
    type_error_.emplace(
        ErrorKind::invalid_argument,
        formatted(
            "datatype: {} given; use MPI_FLOAT, MPI_DOUBLE, or a gradwire::DType for bf16 and f16",
            name_of(std::get<MPI_Datatype>(arguments.datatype))));
  }
}

void AllreduceCall::check_arguments() const {
  constexpr ErrorKind kInvalid = ErrorKind::invalid_argument;
  const auto count = static_cast<std::int64_t>(arguments_.count);
  if (type_error_) throw Error(*type_error_);
  if (arguments_.op != MPI_SUM)
    fail(kInvalid, "op: only MPI_SUM is supported (for a mean set Options::mean)");
  if (count < 0) fail(kInvalid, "count: {} given", count);
  if (options_->split_elements == 0) fail(kInvalid, "split_elements: 0 given, at least 1 needed");
  if (options_->route > Route::gather_merge)
    fail(kInvalid, "route: unknown value {}", static_cast<int>(options_->route));
  if (arguments_.recvbuf == MPI_IN_PLACE) fail(kInvalid, "recvbuf: MPI_IN_PLACE is for sendbuf");
  if (count > 0 && (arguments_.recvbuf == nullptr || arguments_.sendbuf == nullptr)) {
    fail(kInvalid, "{}: a null pointer given for {} elements",
         arguments_.recvbuf == nullptr ? "recvbuf" : "sendbuf", count);
  }
  training::host::check_on_host("sendbuf", arguments_.sendbuf);
  training::host::check_on_host("recvbuf", arguments_.recvbuf);
  exchange::check_settings(dtype_, 0, 1,
                           {.compress = compress_, .piece_elements = options_->piece_elements});
  if (std::cmp_greater(count, std::uint64_t{1} << 56U))
    fail(kInvalid, "count: {} given, at most 2^56 allowed", count);
  if (options_->tensors.empty()) return;
  if (const auto total = exchange::count_elements(options_->tensors);
      std::cmp_not_equal(total, count))
    fail(kInvalid, "tensors: {} elements in total, count is {}", total, count);
}

std::uint64_t AllreduceCall::signature() const {
  const auto numbers = [](auto... values) {
    return std::array{static_cast<std::uint64_t>(values)...};
  };
  return hash64(bytes_of(numbers(hash64(bytes_of(name_)), arguments_.count, dtype_, options_->mean,
                                 options_->order, options_->route, options_->piece_elements,
                                 options_->split_elements, hash_of_shapes(options_->tensors),
                                 coding_, int{compress_.level}, compress_.coder, compress_.tables,
                                 compress_.zeros, compress_.pairs, compress_.checksum)));
}

std::string AllreduceCall::describe() const {
  const std::string level =
      coding_ == Coding::if_it_pays ? "unset" : formatted("{}", int{compress_.level});
  return formatted(
      "count {}\ndtype {}\nmean {}\norder {}\nroute {}\npiece_elements {}\nsplit_elements {}\n"
      "tensors {}, hash {:016x}\nlevel {}\ncoder {}, tables {}, zeros {}, pairs {}, checksum {}\n",
      static_cast<std::int64_t>(arguments_.count), dtype_name(dtype_), options_->mean,
      static_cast<int>(options_->order), static_cast<int>(options_->route),
      options_->piece_elements, options_->split_elements,
      std::max<std::size_t>(options_->tensors.size(), 1), hash_of_shapes(options_->tensors), level,
      static_cast<int>(compress_.coder), static_cast<int>(compress_.tables),
      static_cast<int>(compress_.zeros), compress_.pairs, compress_.checksum);
}

CallPlan& AllreduceCall::plan() {
  if (plan_ != nullptr) return *plan_;
  std::list<CallPlan>& plans = state().plans;
  if (const auto found = std::ranges::find(plans, signature_, &CallPlan::signature);
      found != plans.end()) {
    plans.splice(plans.begin(), plans, found);
    return *(plan_ = &plans.front());
  }
  const Communicator& communicator = *context().communicator;
  const bool is_by_node = AllreducePlan::is_by_node(communicator, options_->order);
  const std::vector<BucketTensor> whole{{.shape = {static_cast<std::uint64_t>(arguments_.count)}}};
  const std::vector<exchange::Shard> cut = exchange::cut_bucket(
      options_->tensors.empty() ? whole : options_->tensors, 1,
      std::min(options_->split_elements, is_by_node ? kRunElementsByNode : UINT64_MAX));
  CallPlan made{.signature = signature_, .runs = {}};
  for (const exchange::Piece& run : cut.front()) {
    std::vector<BucketTensor> tensors;
    tensors.reserve(run.parts.size());
    for (const exchange::Part& part : run.parts) tensors.push_back({.shape = part.shape});
    made.runs.emplace_back(communicator, static_cast<std::uint32_t>(made.runs.size()), dtype_,
                           std::move(tensors), *options_);
  }
  plans.push_front(std::move(made));
  if (plans.size() > kMostPlans) plans.pop_back();
  return *(plan_ = &plans.front());
}

Way AllreduceCall::way() {
  if (coding_ == Coding::always) return Way::coded;
  const Communicator& communicator = *context().communicator;
  const std::size_t bytes = buffers_.in.size();
  const bool may_be_whole =
      options_->route == Route::automatic && communicator.topology().is_flat() &&
      DirectAllreduce::may_be_whole(bytes, communicator.world()) && plan().runs.size() == 1;
  const std::array kind{
      static_cast<int>(dtype_),
      static_cast<int>(options_->order),
      static_cast<int>(options_->route),
  };
  return choose(hash64(bytes_of(kind)), bytes, may_be_whole, coding_ == Coding::if_it_pays);
}

Transaction::Proposal AllreduceCall::propose() {
  // A refusal would cost a report among all ranks.
  if (arguments_.is_drop_in && (training::host::is_on_device(arguments_.sendbuf) ||
                                training::host::is_on_device(arguments_.recvbuf)))
    return {.signature = 0, .declines = true};
  check_arguments();
  const Communicator& communicator = *context().communicator;
  communicator.nodes();
  const std::size_t bytes = static_cast<std::size_t>(arguments_.count) * element_size(dtype_);
  const void* const in =
      arguments_.sendbuf == MPI_IN_PLACE ? arguments_.recvbuf : arguments_.sendbuf;
  buffers_ = {
      .in = {static_cast<const std::uint8_t*>(in), bytes},
      .out = {static_cast<std::uint8_t*>(arguments_.recvbuf), bytes},
  };
  signature_ = signature();
  const Way chosen = way();
  codes_ = chosen == Way::coded;
  const bool is_half_mean = dtype_ == DType::f16 && options_->mean;
  // The ranks must have decided alike, or they would wait for each other in vain.
  Proposal proposal{.signature = signature_ + static_cast<std::uint64_t>(chosen)};
  if (bytes == 0) return proposal;
  if (!codes_ && BallotSum::fits(context(), bytes) &&
      std::cmp_less_equal(arguments_.count, options_->split_elements)) {
    const exchange::AdditionRule rule{
        .dtype = dtype_,
        .order = options_->order,
        .world = communicator.world(),
        .mean = options_->mean,
        .bucket_elements = static_cast<std::uint64_t>(arguments_.count),
    };
    if (is_half_mean) terms_ = HalfOverflows::Terms::copy_of(context(), buffers_.in, 1);
    run(small_.emplace(context(), Addition::of_all(rule, communicator.topology()), buffers_.out));
    counters().algorithm = Algorithm::in_vote;
    proposal.values = buffers_.in;
    proposal.closing_words = is_half_mean ? 1 : 0;
    return proposal;
  }
  const std::vector<AllreducePlan>& runs = plan().runs;
  counters().algorithm = runs.front().algorithm(codes_);
  proposal.closing_words = runs.size() > 1 || runs.front().may_fail(codes_) ? 1 : 0;
  context().is_whole = chosen == Way::whole;
  supply();  // What the first run allocates can still refuse the call.
  return proposal;
}

bool AllreduceCall::supply() {
  if (small_ && terms_) {
    if (!small_->is_done()) return false;
    run(std::make_unique<HalfOverflows>(context(), options_->order, buffers_.out, *terms_));
    terms_.reset();
  }
  if (small_ || plan_ == nullptr) return true;
  // A node would overwrite its input before it knows whether the other nodes take part.
  if (arguments_.is_drop_in && buffers_.is_in_place() && !context().is_confirmed &&
      !context().communicator->topology().is_flat())
    return false;
  for (; started_runs_ < plan_->runs.size() && running_bytes_ < kMostRunningBytes;
       ++started_runs_) {
    AllreducePlan& next = plan_->runs[started_runs_];
    run(next.start(context(), buffers_.part(started_bytes_, next.bytes()),
                   codes_ ? std::optional(compress_) : std::nullopt),
        next.bytes());
    started_bytes_ += next.bytes();
    running_bytes_ += next.bytes();
  }
  return started_runs_ == plan_->runs.size();
}

}  // namespace gradwire::mpi
