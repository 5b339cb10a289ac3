// NCCL's all-reduce, reduce-scatter and all-gather, coded losslessly on the GPU between nodes, and
// an averager of gradients. Link gradwire::gradwire and NCCL. See docs/guide/gpu.md.
//
// The calls take NCCL's arguments, and all ranks make the same ones. Each rank needs its own thread
// or process, and none of them may be inside ncclGroupStart. They throw Error. Unlike NCCL's, a
// call waits for its stream, unless an Overlap is open. The first large call sets up, and splits
// the communicator, so no other operation may then be in flight on it.
#pragma once

#include <exception>
#include <nccl.h>
#include <thread>

#include "gradwire/cuda_averager.h"
#include "gradwire/cuda_detail.h"
#include "gradwire/error.h"

namespace gradwire::cuda {
namespace detail {

/// Also waits for a non-blocking communicator.
inline void check(ncclResult_t result, ncclComm_t comm) {
  while (result == ncclInProgress && ncclCommGetAsyncError(comm, &result) == ncclSuccess)
    std::this_thread::yield();
  if (result != ncclSuccess)
    throw Error(ErrorKind::transport, std::string("NCCL: ") + ncclGetErrorString(result));
}

class NcclCommunicator final : public Nccl {
 public:
  explicit NcclCommunicator(ncclComm_t comm) : comm_(comm), mark_(make_mark()) {}

  static Handle handle_of(ncclComm_t comm) {
    if (comm == nullptr) throw Error(ErrorKind::invalid_argument, "the communicator is null");
    const auto wrap = [](void* given) -> std::unique_ptr<Nccl> {
      return std::make_unique<NcclCommunicator>(static_cast<ncclComm_t>(given));
    };
    return {.communicator = comm, .wrap = wrap};
  }

  int rank() const override { return ask(ncclCommUserRank); }
  int size() const override { return ask(ncclCommCount); }
  int gpu() const override { return ask(ncclCommCuDevice); }

  /// NCCL has no attributes. But it gives out an operator's handle again only if that is gone.
  bool is_original() const override {
    const ncclRedOp_t other = make_mark();
    detail::check(ncclRedOpDestroy(other, comm_), comm_);
    return other != mark_;
  }

  void check() const override { detail::check(ncclInProgress, comm_); }

  std::unique_ptr<Nccl> split(int color) const override {
    ncclComm_t part = nullptr;
    detail::check(ncclCommSplit(comm_, color, rank(), &part, nullptr), comm_);
    check();
    return std::make_unique<NcclCommunicator>(part);
  }

  void destroy() override { ncclCommDestroy(comm_); }
  void abort() override { ncclCommAbort(comm_); }

  void run(const Call& call) const override { detail::check(start(call), comm_); }

  void group_start() const override { detail::check(ncclGroupStart(), comm_); }
  void group_end() const override { detail::check(ncclGroupEnd(), comm_); }

  void send_and_receive(int peer, const void* send, std::size_t send_bytes, void* receive,
                        std::size_t receive_bytes, cudaStream_t stream) const override {
    detail::check(ncclSend(send, send_bytes, ncclUint8, peer, comm_, stream), comm_);
    detail::check(ncclRecv(receive, receive_bytes, ncclUint8, peer, comm_, stream), comm_);
  }

 private:
  ncclResult_t start(const Call& call) const {
    const auto& [collective, send, receive, count, dtype, reduction, stream, root] = call;
    const ncclDataType_t narrow = dtype == DType::bf16 ? ncclBfloat16 : ncclFloat16;
    const ncclDataType_t wide = dtype == DType::f64 ? ncclFloat64 : ncclInt64;
    const ncclDataType_t other = element_size(dtype) == 2 ? narrow : wide;
    const ncclDataType_t type = dtype == DType::f32 ? ncclFloat32 : other;
    const ncclRedOp_t sum = reduction == Reduction::sum ? ncclSum : ncclAvg;
    const ncclRedOp_t op = reduction == Reduction::maximum ? ncclMax : sum;
    switch (collective) {
      case Collective::all_gather:
        return ncclAllGather(send, receive, count, type, comm_, stream);
      case Collective::reduce_scatter:
        return ncclReduceScatter(send, receive, count, type, op, comm_, stream);
      case Collective::reduce:
        return ncclReduce(send, receive, count, type, op, root, comm_, stream);
      case Collective::broadcast:
        return ncclBroadcast(send, receive, count, type, root, comm_, stream);
      default:
        return ncclAllReduce(send, receive, count, type, op, comm_, stream);
    }
  }

  int ask(ncclResult_t (*function)(ncclComm_t, int*)) const {
    int answer = 0;
    detail::check(function(comm_, &answer), comm_);
    return answer;
  }

  ncclRedOp_t make_mark() const {
    float one = 1;
    ncclRedOp_t op{};
    detail::check(ncclRedOpCreatePreMulSum(&op, &one, ncclFloat32, ncclScalarHostImmediate, comm_),
                  comm_);
    return op;
  }

  ncclComm_t comm_;
  ncclRedOp_t mark_;
};

inline bool run(Collective collective, const void* send, void* receive, std::size_t count,
                ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  const Handle handle = NcclCommunicator::handle_of(comm);
  const bool is_float = type == ncclFloat32 || type == ncclBfloat16 || type == ncclFloat16;
  if (!is_float || (op != ncclSum && op != ncclAvg)) return run(handle, std::nullopt);
  const DType narrow = type == ncclBfloat16 ? DType::bf16 : DType::f16;
  const Call call{
      .collective = collective,
      .send = send,
      .receive = receive,
      .count = count,
      .dtype = type == ncclFloat32 ? DType::f32 : narrow,
      .reduction = op == ncclSum ? Reduction::sum : Reduction::average,
      .stream = stream,
  };
  return run(handle, call);
}

}  // namespace detail

/// As ncclAllReduce. A node sums with NCCL, and the nodes' sums are added in their order in f32.
inline void all_reduce(const void* send, void* receive, std::size_t count, ncclDataType_t type,
                       ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  if (!detail::run(detail::Collective::all_reduce, send, receive, count, type, op, comm, stream))
    detail::check(ncclAllReduce(send, receive, count, type, op, comm, stream), comm);
}

/// As ncclReduceScatter, with the order of `all_reduce`.
inline void reduce_scatter(const void* send, void* receive, std::size_t receive_count,
                           ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm,
                           cudaStream_t stream) {
  if (!detail::run(detail::Collective::reduce_scatter, send, receive, receive_count, type, op, comm,
                   stream))
    detail::check(ncclReduceScatter(send, receive, receive_count, type, op, comm, stream), comm);
}

/// As ncclAllGather.
inline void all_gather(const void* send, void* receive, std::size_t send_count, ncclDataType_t type,
                       ncclComm_t comm, cudaStream_t stream) {
  if (!detail::run(detail::Collective::all_gather, send, receive, send_count, type, ncclSum, comm,
                   stream))
    detail::check(ncclAllGather(send, receive, send_count, type, comm, stream), comm);
}

/// While it is open, a communicator's calls only queue their work, so that a backward pass goes on
/// beside them. Leave their buffers alone until `finish` has returned.
class Overlap {
 public:
  explicit Overlap(ncclComm_t comm) : handle_(detail::NcclCommunicator::handle_of(comm)) {
    detail::begin_overlap(handle_);
  }
  Overlap(const Overlap&) = delete;
  Overlap& operator=(const Overlap&) = delete;
  Overlap(Overlap&&) = delete;
  Overlap& operator=(Overlap&&) = delete;

  /// It finishes the calls, unless an exception is leaving the scope.
  // NOLINTNEXTLINE(bugprone-exception-escape,bugprone-unsafe-to-allow-exceptions)
  ~Overlap() noexcept(false) {
    if (is_open_) detail::end_overlap(handle_, std::uncaught_exceptions() == exceptions_);
  }

  /// Waits once, and repeats the calls whose messages have not fitted. Work that is then queued on
  /// their stream sees the results.
  void finish() {
    if (!is_open_) return;
    is_open_ = false;
    detail::end_overlap(handle_, true);
  }

 private:
  detail::Handle handle_;
  int exceptions_ = std::uncaught_exceptions();
  bool is_open_ = true;
};

/// Averages a model's gradients under "dgc" or "topk", whose state stays on the GPU, or losslessly.
/// cuda_averager.h has its calls. The communicator and the stream must outlive it, and it must end
/// before `release`. Make no other gradwire::cuda call on the communicator during a step.
class GradientAverager : public BasicAverager {
 public:
  /// Collective. All ranks throw if their arguments differ, or if one cannot run the kernels.
  GradientAverager(ncclComm_t comm, cudaStream_t stream, std::string_view spec,
                   std::vector<ParameterInfo> parameters)
      : BasicAverager(detail::NcclCommunicator::handle_of(comm), stream, spec,
                      std::move(parameters)) {}
};

inline Stats stats(ncclComm_t comm) {
  return detail::stats(detail::NcclCommunicator::handle_of(comm));
}

/// Frees what the calls keep for a communicator. All ranks call it before ncclCommDestroy, once its
/// streams are idle.
inline void release(ncclComm_t comm) { detail::release(comm); }

}  // namespace gradwire::cuda
