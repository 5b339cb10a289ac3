#include "communicator.h"

#include <algorithm>
#include <stdexcept>
#include <string>

#include "kernels.h"
#include "stand_ins.h"

namespace nccl_on_cpu {
namespace {

constexpr int kSum = 0;
constexpr std::nullptr_t kDefaultStream = nullptr;

}  // namespace

Communicator::Communicator(const Library& nccl, const UniqueId& id, int rank, int rank_count)
    : nccl_(&nccl) {
  nccl.call("ncclCommInitRank", &handle_, rank_count, id, rank);
}

void Communicator::all_reduce(std::span<std::byte> data, const DataType& type) {
  nccl_->call("ncclAllReduce", data.data(), data.data(), data.size() / type.width, type.nccl_id,
              kSum, handle_, kDefaultStream);
  queue_launches(type);
}

void Communicator::send_and_receive(std::span<const Transfer> group) {
  const DataType& type = data_type("u8");
  nccl_->call("ncclGroupStart");
  for (const auto& [sends, peer, data] : group) {
    nccl_->call(sends ? "ncclSend" : "ncclRecv", data.data(), data.size(), type.nccl_id, peer,
                handle_, kDefaultStream);
  }
  nccl_->call("ncclGroupEnd");
  queue_launches(type);
}

void Communicator::queue_launches(const DataType& type) {
  const int release = nccl_->version() / 100;
  for (KernelArguments& arguments : take_launches()) {
    if (release == 218) {
      stream_.push_back(kernel_of_2_18(arguments, type));
    } else if (release == 230 || release == 232) {
      stream_.push_back(kernel_of_2_30(*nccl_, arguments, type));
    } else {
      throw std::runtime_error("only NCCL 2.18, 2.30 and 2.32 have stand-ins for their kernels");
    }
  }
}

std::size_t Communicator::advance() {
  if (is_idle()) return 0;
  Kernel& kernel = stream_.front();
  std::size_t slices = 0;
  for (Block& block : kernel) slices += block.advance() ? 1U : 0U;
  std::erase_if(kernel, [](const Block& block) { return block.slices.empty(); });
  if (kernel.empty()) stream_.pop_front();
  return slices;
}

bool Communicator::polls_flags() const {
  return !is_idle() && std::ranges::any_of(stream_.front(), [](const Block& block) {
    return block.in && block.in->protocol() != Protocol::simple;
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
