// The functions of gradwire/mpi.h.

#include "base/never_destroyed.h"
#include "mpi/channel.h"

namespace gradwire::mpi {

struct Request::State {
  std::shared_ptr<Channel> channel;
  std::shared_ptr<Operation> operation;
  ExchangeStats stats;  ///< a copy, since another thread may advance the operation

  State(std::shared_ptr<Channel> on, std::shared_ptr<Operation> of)
      : channel(std::move(on)), operation(std::move(of)) {}
  ~State();
  State(const State&) = delete;
  State& operator=(const State&) = delete;

  bool is_over() { return channel->is_over(*operation, stats); }
  void finish() {
    channel->wait([this] { return is_over(); });
  }
};

Request::State::~State() {
  if (!is_finalized()) finish();
}

/// Makes requests.
class Starter {
 public:
  template <typename... Given>
  static Request start(MPI_Comm comm, Given&&... given) {
    std::shared_ptr<Channel> channel = Channel::of(comm);
    std::shared_ptr<Operation> operation = channel->start(make_call(std::forward<Given>(given)...));
    return Request(std::make_unique<Request::State>(std::move(channel), std::move(operation)));
  }
};

Request::Request() noexcept = default;
Request::Request(std::unique_ptr<State> state) noexcept : state_(std::move(state)) {}
Request::~Request() = default;
Request::Request(Request&&) noexcept = default;
Request& Request::operator=(Request&&) noexcept = default;

bool Request::test() {
  if (!state_) return true;
  if (!state_->is_over()) state_->channel->poll();
  if (!state_->is_over()) return false;
  if (state_->operation->error()) throw Error(*state_->operation->error());
  return true;
}

void Request::wait() {
  if (!state_) return;
  state_->finish();
  test();
}

const ExchangeStats& Request::stats() const noexcept {
  static const NeverDestroyed<ExchangeStats> kNone;
  if (!state_) return *kNone;
  state_->is_over();  // refreshes the copy
  return state_->stats;
}

Request iallreduce(const void* sendbuf, void* recvbuf, MPI_Count count, MPI_Datatype datatype,
                   MPI_Op op, MPI_Comm comm, const Options& options) {
  return Starter::start(comm, Arguments{sendbuf, recvbuf, count, op, options}, datatype);
}

Request iallreduce(const void* sendbuf, void* recvbuf, MPI_Count count, DType dtype, MPI_Op op,
                   MPI_Comm comm, const Options& options) {
  return Starter::start(comm, Arguments{sendbuf, recvbuf, count, op, options}, dtype);
}

ExchangeStats allreduce(const void* sendbuf, void* recvbuf, MPI_Count count, MPI_Datatype datatype,
                        MPI_Op op, MPI_Comm comm, const Options& options) {
  Request request = iallreduce(sendbuf, recvbuf, count, datatype, op, comm, options);
  request.wait();
  return request.stats();
}

ExchangeStats allreduce(const void* sendbuf, void* recvbuf, MPI_Count count, DType dtype, MPI_Op op,
                        MPI_Comm comm, const Options& options) {
  Request request = iallreduce(sendbuf, recvbuf, count, dtype, op, comm, options);
  request.wait();
  return request.stats();
}

Request iallreduce(LossyBucket& bucket, void* data, MPI_Comm comm, const LossyStep& facts) {
  return Starter::start(comm, bucket, data, facts);
}

ExchangeStats allreduce(LossyBucket& bucket, void* data, MPI_Comm comm, const LossyStep& facts) {
  Request request = iallreduce(bucket, data, comm, facts);
  request.wait();
  return request.stats();
}

}  // namespace gradwire::mpi
