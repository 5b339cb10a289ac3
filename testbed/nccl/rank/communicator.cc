#include "communicator.h"

#include <algorithm>
#include <stdexcept>
#include <string>

#include "kernels.h"
#include "stand_ins.h"

namespace nccl_on_cpu {
namespace {

constexpr std::nullptr_t kDefaultStream = nullptr;

}  // namespace

Communicator::Communicator(const Library& nccl, const UniqueId& id, int rank, int rank_count)
    : nccl_(&nccl), rank_count_(static_cast<std::size_t>(rank_count)) {
  nccl.call("ncclCommInitRank", &handle_, rank_count, id, rank);
}

void Communicator::queue(const Collective& call) {
  using enum Collective::Kind;
  if (call.input.size() * (call.kind == all_gather ? rank_count_ : 1) !=
      call.output.size() * (call.kind == reduce_scatter ? rank_count_ : 1)) {
    throw std::invalid_argument("the sizes of the input and the output do not match");
  }
  const auto launch = [&](const char* name, auto... options) {
    const std::size_t count = std::min(call.input.size(), call.output.size()) / call.type->width;
    nccl_->call(name, call.input.data(), call.output.data(), count, call.type->nccl_id, options...,
                handle_, kDefaultStream);
  };
  const auto root = static_cast<int>(call.root);
  if (call.kind == all_reduce) launch("ncclAllReduce", call.op);
  if (call.kind == all_gather) launch("ncclAllGather");
  if (call.kind == reduce_scatter) launch("ncclReduceScatter", call.op);
  if (call.kind == broadcast) launch("ncclBroadcast", root);
  if (call.kind == reduce) launch("ncclReduce", call.op, root);
  queue_launches(call);
}

void Communicator::send_and_receive(std::span<const Transfer> group) {
  const DataType& type = data_type("u8");
  nccl_->call("ncclGroupStart");
  for (const auto& [sends, peer, data, size] : group) {
    nccl_->call(sends ? "ncclSend" : "ncclRecv", data, size, type.nccl_id, peer, handle_,
                kDefaultStream);
  }
  nccl_->call("ncclGroupEnd");
  queue_launches({});
}

void Communicator::queue_launches(const Collective& call) {
  const int release = nccl_->version() / 100;
  for (KernelArguments& arguments : take_launches()) {
    if (release == 218) {
      stream_.push_back(kernel_of_2_18(arguments, call));
    } else if (release == 230 || release == 232) {
      stream_.push_back(kernel_of_2_30(*nccl_, arguments, call));
    } else {
      throw std::runtime_error("only NCCL 2.18, 2.30 and 2.32 have stand-ins for their kernels");
    }
  }
}

std::size_t Communicator::advance() {
  if (is_idle()) return 0;
  Kernel& kernel = stream_.front();
  std::size_t slices = 0;
  for (auto block = kernel.begin(); block != kernel.end(); ++block) {
    const bool must_wait = std::any_of(kernel.begin(), block, [&](const Block& earlier) {
      return earlier.in == block->in && earlier.out == block->out;
    });
    if (!must_wait && block->advance()) ++slices;
  }
  std::erase_if(kernel, [](const Block& block) { return block.slices.empty(); });
  if (kernel.empty()) stream_.pop_front();
  return slices;
}

bool Communicator::polls_flags() const {
  return !is_idle() && std::ranges::any_of(stream_.front(), [](const Block& block) {
    return !block.in.empty() && block.in.front().protocol() != Protocol::simple;
  });
}

void Communicator::check() const {
  int result = 0;
  nccl_->call("ncclCommGetAsyncError", handle_, &result);
  nccl_->check("ncclCommGetAsyncError", result);
}

void Communicator::destroy() { nccl_->call("ncclCommDestroy", handle_); }

void Communicator::abort() {
  stream_.clear();
  nccl_->call("ncclCommAbort", handle_);
}

}  // namespace nccl_on_cpu
