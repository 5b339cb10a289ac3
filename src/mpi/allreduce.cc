// The all-reduces of gradwire/mpi.h, gradwire/mpi_allreduce.h, and local_group.
#include "base/formatted.h"
#include "base/never_destroyed.h"
#include "exchange/exact/settings.h"
#include "gradwire/mpi_allreduce.h"
#include "mpi/control/allreduce_call.h"
#include "mpi/control/channel.h"
#include "mpi/control/comparison.h"
#include "mpi/control/lossy_call.h"
#include "training/host/host_memory.h"
#include "training/host/local_group.h"

namespace gradwire::mpi {

struct Request::State {
  explicit State(MPI_Comm comm) : channel(Channel::of(comm)) {}
  ~State() {
    if (call && !is_finalized()) channel->wait(*call);
  }
  State(const State&) = delete;
  State& operator=(const State&) = delete;
  State(State&&) = delete;
  State& operator=(State&&) = delete;

  void start(std::unique_ptr<Task> task) {
    channel->start(*task);
    call = std::move(task);
  }

  std::shared_ptr<Channel> channel;
  Options options;
  std::unique_ptr<Task> call;
  AllreduceStats stats;  ///< It is a copy, since another thread may advance the call.
};

/// Makes requests.
class Starter {
 public:
  static Request start(MPI_Comm comm, const AllreduceCall::Arguments& arguments,
                       const Options& options) {
    auto state = std::make_unique<Request::State>(comm);
    state->options = options;
    state->start(std::make_unique<AllreduceCall>(arguments, state->options));
    return Request(std::move(state));
  }
  static Request start(MPI_Comm comm, LossyBucket& bucket, void* data, const LossyStep& facts) {
    auto state = std::make_unique<Request::State>(comm);
    state->start(std::make_unique<LossyCall>(bucket, data, facts));
    return Request(std::move(state));
  }
};

Request::Request() noexcept = default;
Request::Request(std::unique_ptr<State> state) noexcept : state_(std::move(state)) {}
Request::~Request() = default;
Request::Request(Request&&) noexcept = default;
Request& Request::operator=(Request&&) noexcept = default;

bool Request::test() {
  if (!state_) return true;
  if (!state_->call->is_over()) state_->channel->poll();
  const bool is_over = state_->call->is_over();
  stats();  // The caller may hold a reference to them.
  if (!is_over) return false;
  if (state_->call->error()) throw Error(*state_->call->error());
  return true;
}

void Request::wait() {
  if (!state_) return;
  state_->channel->wait(*state_->call);
  test();
}

const AllreduceStats& Request::stats() const noexcept {
  static const NeverDestroyed<AllreduceStats> none;
  if (!state_) return *none;
  return state_->stats = state_->channel->stats_of(*state_->call);
}

namespace {

AllreduceStats run_allreduce(MPI_Comm comm, const AllreduceCall::Arguments& arguments,
                             const Options& options) {
  const std::shared_ptr<Channel> channel = Channel::of(comm);
  AllreduceCall call(arguments, options);
  channel->run(call);
  return call.stats();
}

}  // namespace

Request iallreduce(const void* sendbuf, void* recvbuf, MPI_Count count, MPI_Datatype datatype,
                   MPI_Op op, MPI_Comm comm, const Options& options) {
  return Starter::start(
      comm,
      {.sendbuf = sendbuf, .recvbuf = recvbuf, .count = count, .datatype = datatype, .op = op},
      options);
}

Request iallreduce(const void* sendbuf, void* recvbuf, MPI_Count count, DType dtype, MPI_Op op,
                   MPI_Comm comm, const Options& options) {
  return Starter::start(
      comm, {.sendbuf = sendbuf, .recvbuf = recvbuf, .count = count, .datatype = dtype, .op = op},
      options);
}

AllreduceStats allreduce(const void* sendbuf, void* recvbuf, MPI_Count count, MPI_Datatype datatype,
                         MPI_Op op, MPI_Comm comm, const Options& options) {
  return run_allreduce(
      comm,
      {.sendbuf = sendbuf, .recvbuf = recvbuf, .count = count, .datatype = datatype, .op = op},
      options);
}

AllreduceStats allreduce(const void* sendbuf, void* recvbuf, MPI_Count count, DType dtype,
                         MPI_Op op, MPI_Comm comm, const Options& options) {
  return run_allreduce(
      comm, {.sendbuf = sendbuf, .recvbuf = recvbuf, .count = count, .datatype = dtype, .op = op},
      options);
}

Request iallreduce(LossyBucket& bucket, void* data, MPI_Comm comm, const LossyStep& facts) {
  return Starter::start(comm, bucket, data, facts);
}

AllreduceStats allreduce(LossyBucket& bucket, void* data, MPI_Comm comm, const LossyStep& facts) {
  Request request = iallreduce(bucket, data, comm, facts);
  request.wait();
  return request.stats();
}

LocalGroup local_group(MPI_Comm comm, std::string_view spec,
                       const std::vector<LossyTensor>& tensors) {
  const std::shared_ptr<Channel> channel = Channel::of(comm);
  std::optional<LossyState> method;
  Comparison comparison("local_group", [&] {
    std::string list;
    for (const LossyTensor& tensor : tensors) {
      exchange::count_elements({{.shape = tensor.shape}});  // All must hear of an invalid shape.
      list += formatted("{} {} {}\n", tensor.name, joined(tensor.shape, "x"), tensor.exact);
    }
    return formatted("method {}\ntensors {}, hash {:016x}", method.emplace(spec, 0, 1).spec(),
                     tensors.size(), hash64(bytes_of(list)));
  });
  channel->run(comparison);
  const LossyState& state = method.value();  // NOLINT(*-optional-access): that has not thrown
  return training::host::choose_group(state, tensors, channel->communicator().rank(),
                                      channel->communicator().nodes());
}

namespace {

/// MPI sums fewer bytes faster, since the ranks need not compare their calls.
constexpr std::int64_t kLeastDropInBytes = 8192;
/// A channel takes two of MPI's communicators, of which MPICH has 2,048.
constexpr std::size_t kMostDropInChannels = 128;

/// Returns false on all ranks if the call is left to MPI. Their buffers may be of different kinds.
bool sum_in_place_of_mpi(const AllreduceCall::Arguments& arguments, MPI_Comm comm) {
  using training::host::is_on_device;
  if (!is_usable(comm)) return false;
  if (!Channel::find(comm) &&
      !is_true_on_several(!is_on_device(arguments.sendbuf) && !is_on_device(arguments.recvbuf) &&
                              Channel::count() < kMostDropInChannels,
                          comm))
    return false;
  const std::shared_ptr<Channel> channel = Channel::of(comm);
  const Options options;
  AllreduceCall call(arguments, options);
  channel->start(call);
  channel->wait(call);
  if (call.is_declined()) return false;
  if (const std::optional<Error>& error = call.error()) throw Error(*error);
  return true;
}

}  // namespace
}  // namespace gradwire::mpi

int gradwire_mpi_allreduce(const void* sendbuf, void* recvbuf, int count, MPI_Datatype datatype,
                           MPI_Op op, MPI_Comm comm) {
  using namespace gradwire::mpi;
  const std::int64_t floats = datatype == MPI_DOUBLE ? 2 * std::int64_t{count} : count;
  if (4 * floats >= kLeastDropInBytes && op == MPI_SUM && dtype_of(datatype)) {
    try {
      const AllreduceCall::Arguments arguments{
          .sendbuf = sendbuf,
          .recvbuf = recvbuf,
          .count = count,
          .datatype = datatype,
          .is_drop_in = true,
      };
      if (sum_in_place_of_mpi(arguments, comm)) return MPI_SUCCESS;
    } catch (...) {
      return raise_error(comm, current_error());
    }
  }
  return plain_allreduce(sendbuf, recvbuf, count, datatype, op, comm);
}
