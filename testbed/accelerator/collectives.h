// Collectives on device tensors, with NCCL's stream semantics. Gloo moves the bytes.
//
// Unlike NCCL's, a collective returns only when all ranks have called it. That is not logged as a
// wait for the device, and it tells the host nothing about the device's progress.
#pragma once

#include <c10/core/StreamGuard.h>
#include <torch/csrc/distributed/c10d/ProcessGroup.hpp>

#include "kernels.h"

namespace sim {

// NOLINTNEXTLINE(*-non-const-global-variables, *-throwing-static-initialization)
inline void (*on_collective)(const char* name, std::size_t bytes, int ranks) = nullptr;

class StreamWork final : public c10d::Work {
 public:
  StreamWork(const c10::Stream& stream, std::vector<at::Tensor> outputs, bool is_barrier,
             std::function<void()> finish_transfer)
      : device_(stream.device()),
        end_(end_of(stream)),
        outputs_(std::move(outputs)),
        is_barrier_(is_barrier),
        finish_transfer_(std::move(finish_transfer)),
        future_(c10::make_intrusive<c10::ivalue::Future>(c10::ListType::ofTensors(),
                                                         std::vector{device_})) {
    const c10::StreamGuard on_stream(stream);
    future_->markCompleted(outputs_);
  }

  bool wait(std::chrono::milliseconds /*timeout*/) override {
    if (finish_transfer_) std::exchange(finish_transfer_, nullptr)();
    guard.block(&end_, guard.getStream(device_));
    if (is_barrier_) host_wait(end_, "barrier");
    return true;
  }

  bool isCompleted() override { return !finish_transfer_ && has_completed(end_); }
  std::vector<at::Tensor> result() override { return outputs_; }
  c10::intrusive_ptr<c10::ivalue::Future> getFuture() override { return future_; }

 private:
  c10::Device device_;
  Point end_;
  std::vector<at::Tensor> outputs_;
  bool is_barrier_;
  std::function<void()> finish_transfer_;
  c10::intrusive_ptr<c10::ivalue::Future> future_;
};

// PyTorch's own kernels, which call the group's backend for the device.
// NOLINTNEXTLINE(*-non-const-global-variables, *-throwing-static-initialization)
inline auto& backend_kernels = *new std::map<std::string, c10::SafeKernelFunction>;

inline c10::Stream stream_of(const c10d::ProcessGroup* group, c10::Device device) {
  static std::map<const c10d::ProcessGroup*, std::size_t> numbers;
  const Lock lock;
  const std::size_t number = numbers.emplace(group, numbers.size()).first->second;
  return Guard::stream(device, static_cast<int>(1 + kPooledStreams + number % kGroupStreams));
}

inline void communicate(const c10::OperatorHandle& op, Stack* stack) {
  const c10::FunctionSchema& schema = op.schema();
  const std::string& name = schema.name();
  const auto arguments = stack->end() - std::ssize(schema.arguments());
  const auto find = [&](const char* key) {
    const std::optional<int> index = schema.argumentIndexWithName(key);
    return index ? arguments[*index] : c10::IValue();
  };
  const auto group = find("process_group").toCustomClass<c10d::ProcessGroup>();
  const bool is_async = !find("async_op").isBool() || find("async_op").toBool();
  const bool is_barrier = name == "c10d::barrier";
  const bool is_source = name == "c10d::send" || (name == "c10d::broadcast_" &&
                                                  find("root_rank").toInt() == group->getRank());
  const bool is_gloo = group->hasBackendForDeviceType(c10::kCPU) &&
                       group->getBackend(c10::kCPU) == group->getBackend(c10::kPrivateUse1);
  TORCH_CHECK(!is_gloo || !name.starts_with("c10d::all") || !name.ends_with("coalesced_"), name,
              ": Gloo takes no device tensors");
  std::vector<Operand> operands;
  std::vector<at::Tensor> outputs;
  std::size_t bytes = 0;
  for (auto argument = arguments; argument != stack->end(); ++argument) {
    const bool is_output = argument == arguments;  // in every schema of c10d
    *argument = map_tensors(*argument, [&](const at::Tensor& tensor) {
      TORCH_CHECK(is_on_device(tensor), name, ": tensors must be on the device");
      TORCH_CHECK(tensor.is_non_overlapping_and_dense(), name, ": tensors must be contiguous");
      const c10::Device bound = group->getBoundDeviceId().value_or(tensor.device());
      TORCH_CHECK(tensor.device() == bound, name, ": tensor found on device ", tensor.device(),
                  " but the group is bound to ", bound);
      if (is_output) outputs.push_back(tensor);
      bytes += tensor.nbytes();
      return operands.emplace_back(tensor, host_alias(tensor), is_output && !is_source).host;
    });
  }
  on_collective(name.c_str(), bytes, group->getSize());
  backend_kernels.at(name).callBoxed(op, kDeviceKeys, stack);
  if (schema.returns().empty()) return;

  // Two ranks may both send before they receive.
  const bool is_deferred = name == "c10d::send" || name.starts_with("c10d::recv");
  std::function<void()> finish = [operands, work = stack->back().toCustomClass<c10d::Work>()] {
    work->wait();
  };
  if (!is_deferred) std::exchange(finish, nullptr)();

  const c10::Device device = operands.at(0).tensor.device();
  const c10::Stream current = guard.getStream(device);
  const c10::Stream stream = is_async ? stream_of(group.get(), device) : current;
  const c10::DeviceGuard on_device(device);
  {
    const Lock lock;
    timeline.streams[slot_of(stream)].join(end_of(current));
    timeline.queue(slot_of(stream), timeline.collective_s);
    for (const Operand& operand : operands) {
      access(operand.tensor, slot_of(stream), operand.is_written, name);
      if (is_async) guard.recordDataPtrOnStream(operand.tensor.storage().data_ptr(), stream);
    }
  }
  if (schema.returns().size() == 2) {
    c10::IValue& result = *(stack->end() - 2);
    result = map_tensors(result, [&](const at::Tensor& host) {
      const auto is_its = [&](const Operand& operand) { return operand.host.is_same(host); };
      const auto operand = std::ranges::find_if(operands, is_its);
      return operand == operands.end() ? host : operand->tensor;
    });
  }
  stack->back() = c10::intrusive_ptr<c10d::Work>(
      c10::make_intrusive<StreamWork>(stream, std::move(outputs), is_barrier, std::move(finish)));
}

}  // namespace sim
