// Registers the simulated device with PyTorch, and exports what simulation.py calls.
// It is the only translation unit, because PyTorch's headers take most of the compile time.

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <torch/library.h>

#include "collectives.h"

namespace sim {
namespace {

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex device) const override { return has_context[device]; }
  c10::DeviceIndex deviceCount() const override { return kDevices; }
  c10::DeviceIndex getCurrentDevice() const override { return guard.getDevice().index(); }
  void setCurrentDevice(c10::DeviceIndex device) const override {
    guard.setDevice({kType, device});
  }
  c10::DeviceIndex exchangeDevice(c10::DeviceIndex device) const override {
    return guard.exchangeDevice({kType, device}).index();
  }
  c10::DeviceIndex maybeExchangeDevice(c10::DeviceIndex device) const override {
    const c10::DeviceIndex previous = getCurrentDevice();
    guard.uncheckedSetDevice({kType, device});
    return previous;
  }
  bool isPinnedPtr(const void* data) const override { return PinnedAllocator::get().holds(data); }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &PinnedAllocator::get(); }
  void resizePrivateUse1Bytes(const c10::Storage& storage, std::size_t bytes) const override {
    resize_storage(storage, bytes);
  }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex /*device*/) const override {
    return at::detail::getDefaultCPUGenerator();
  }
  at::Generator getNewGenerator(c10::DeviceIndex /*device*/) const override {
    return at::detail::createCPUGenerator();
  }
};

struct IgnoreWarnings final : c10::WarningHandler {
  void process(const c10::Warning& /*warning*/) override {}
};

template <c10::KernelFunction::BoxedKernelFunction* Kernel>
void implement(const c10::OperatorName& name,
               c10::DispatchKey key = c10::DispatchKey::PrivateUse1) {
  static auto& handles = *new std::vector<c10::RegistrationHandleRAII>;
  handles.push_back(c10::Dispatcher::singleton().registerImpl(
      name, key, c10::KernelFunction::makeFromBoxedFunction<Kernel>(), std::nullopt, nullptr,
      "the simulated device"));
}

bool changes_only_metadata(const c10::FunctionSchema& schema) {
  const c10::AliasInfo* alias =
      schema.returns().empty() ? nullptr : schema.returns()[0].alias_info();
  return (alias != nullptr && !alias->isWrite()) || schema.name() == "aten::set_" ||
         schema.name() == "aten::resize_" || schema.name() == "aten::is_set_to";
}

void register_kernels() {
  IgnoreWarnings ignore;  // about replacing c10d's kernels
  const c10::WarningUtils::WarningHandlerGuard quiet(&ignore);
  c10::Dispatcher& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    const std::optional<c10::OperatorHandle> op = dispatcher.findSchema(name);
    if (!op || !op->hasKernelForDispatchKey(c10::DispatchKey::CPU)) continue;
    if (name.name.starts_with("c10d::")) {
      if (!op->hasKernelForDispatchKey(c10::DispatchKey::PrivateUse1)) continue;
      backend_kernels.emplace(name.name,
                              op->getComputedKernelForDispatchKey(c10::DispatchKey::PrivateUse1));
      implement<communicate>(name);
    } else if (name.name.starts_with("aten::")) {
      changes_only_metadata(op->schema()) ? implement<change_metadata>(name)
                                          : implement<compute>(name);
    }
  }
  implement<compute>({"aten::convolution", ""});
  implement<compute>({"aten::convolution_backward", ""});
  implement<copy>({"aten::copy_", ""});
  implement<record_stream>({"aten::record_stream", ""});
  for (const auto key : {c10::DispatchKey::PrivateUse1, c10::DispatchKey::AutogradPrivateUse1}) {
    implement<is_shallow_copyable>({"aten::_has_compatible_shallow_copy_type", ""}, key);
  }
}

}  // namespace

extern "C" {

void install(decltype(on_wait) wait, decltype(on_collective) collective) {
  on_wait = wait;
  on_collective = collective;
  c10::impl::registerDeviceGuard(kType, &guard);
  c10::SetAllocator(kType, &DeviceAllocator::get());
  at::RegisterPrivateUse1HooksInterface(new Hooks);
  register_kernels();
}

int device_count() { return kDevices; }
int current_device() { return guard.getDevice().index(); }
bool take_context(int device) { return has_context[device].exchange(false); }

void set_lag(double kernel_s, double collective_s) {
  const Lock lock;
  timeline.kernel_s = kernel_s;
  timeline.collective_s = collective_s;
}

void occupy(double seconds) {
  const Lock lock;
  timeline.queue(slot_of(guard.getStream(guard.getDevice())), seconds);
}

// One per line; valid until the next call.
const char* take_faults() {
  static std::string text;
  const Lock lock;
  transfers.check_pending();
  text.clear();
  for (const std::string& fault : std::exchange(timeline.faults, {})) text += fault + "\n";
  return text.c_str();
}

std::size_t pinned_bytes() {
  const Lock lock;
  return PinnedAllocator::get().reserved_bytes();
}

std::size_t allocated_bytes() {
  const Lock lock;
  return DeviceAllocator::get().allocated_bytes();
}

std::size_t take_peak_bytes() {
  const Lock lock;
  return DeviceAllocator::get().take_peak_bytes();
}

}  // extern "C"
}  // namespace sim
