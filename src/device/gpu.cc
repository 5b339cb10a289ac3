// A Device on NVIDIA's driver, which is opened at run time so that nothing links against CUDA.
#include <dlfcn.h>
#include <map>
#include <memory>
#include <string>

#include "base/fail.h"
#include "base/never_destroyed.h"
#include "device/device.h"
#include "device/kernel_image.h"
#include "device/kernel_list.h"
#include "device/trials.h"

namespace gradwire::device {
namespace {

using Handle = void*;

class Driver {
 public:
  static const Driver& instance() {
    static const Driver driver;
    return driver;
  }

  /// Returns the function as CUDA 12.0 declares it.
  template <class... Parameters>
  auto find(const char* name) const {
    void* function = nullptr;
    if (find_(name, &function, 12000, 0, nullptr) != 0 || function == nullptr)
      fail(ErrorKind::unsupported, "NVIDIA's driver has no {}", name);
    return reinterpret_cast<int (*)(Parameters...)>(function);
  }

  void check(int result, const char* name) const {
    constexpr int kOutOfMemory = 2;
    if (result == 0) return;
    const char* text = "unknown error";
    const char* found = nullptr;
    if (find<int, const char**>("cuGetErrorString")(result, &found) == 0) text = found;
    fail(result == kOutOfMemory ? ErrorKind::limit : ErrorKind::unsupported,
         "{} failed: {} (CUDA error {})", name, text, result);
  }

 private:
  Driver() {
    void* const library = dlopen("libcuda.so.1", RTLD_NOW);
    if (library == nullptr) fail(ErrorKind::unsupported, "NVIDIA's driver is not installed");
    find_ = reinterpret_cast<decltype(find_)>(dlsym(library, "cuGetProcAddress_v2"));
    if (find_ == nullptr) fail(ErrorKind::unsupported, "NVIDIA's driver is older than CUDA 12");
    check(find<unsigned>("cuInit")(0), "cuInit");
  }

  int (*find_)(const char*, void**, int, u64, int*) = nullptr;
};

/// One function of the driver. Calling it throws if it fails.
template <class... Parameters>
class Call {
 public:
  explicit Call(const char* name)
      : name_(name), function_(Driver::instance().find<Parameters...>(name)) {}

  int attempt(Parameters... arguments) const { return function_(arguments...); }
  void operator()(Parameters... arguments) const { check(attempt(arguments...)); }
  void check(int result) const { Driver::instance().check(result, name_); }

 private:
  const char* name_;
  int (*function_)(Parameters...);
};

class Gpu final : public Device {
 public:
  explicit Gpu(int ordinal) {
    int device = 0;
    Call<int*, int>("cuDeviceGet")(&device, ordinal);
    Call<Handle*, int>("cuDevicePrimaryCtxRetain")(&context_, device);
    constexpr int kHasMemoryPools = 115;  // Some virtual GPUs have none.
    Call<int*, int, int>("cuDeviceGetAttribute")(&has_pools_, kHasMemoryPools, device);
  }

  static Gpu& with_ordinal(int ordinal) {
    static std::mutex mutex;
    static NeverDestroyed<std::map<int, Gpu>> gpus;
    const std::scoped_lock lock(mutex);
    return gpus->try_emplace(ordinal, ordinal).first->second;
  }

  void load_kernels(Stream stream) {
    const std::scoped_lock lock(loading_);
    if (has_kernels_) return;
    if (kernel_image() == nullptr)
      fail(ErrorKind::unsupported, "gradwire was built without nvcc, so it has no kernels");
    const Current current(*this);
    Handle module = nullptr;
    const Call<Handle*, const void*> load("cuModuleLoadData");
    if (const int result = load.attempt(&module, kernel_image()); result != 0) {
      fail(ErrorKind::unsupported,
           "the kernels need compute capability 8.0 and a driver for CUDA 13, and did not load "
           "(CUDA error {})",
           result);
    }
    const Call<Handle*, Handle, const char*> find("cuModuleGetFunction");
#define GRADWIRE_FIND_KERNEL(name, Kernel) find(&kernels_[#name], module, "gradwire_" #name);
    GRADWIRE_EACH_KERNEL(GRADWIRE_FIND_KERNEL)
#undef GRADWIRE_FIND_KERNEL
    check_kernels(*this, stream);
    has_kernels_ = true;
  }

  Address allocate(std::size_t bytes, Stream stream) override {
    const Current current(*this);
    Address memory = 0;
    has_pools_ != 0 ? allocate_(&memory, bytes, stream) : allocate_now_(&memory, bytes);
    return memory;
  }

  void free(Address memory, Stream stream) noexcept override {
    const Current current(*this);
    has_pools_ != 0 ? free_.attempt(memory, stream) : free_when_idle_.attempt(memory);
  }

  void copy(Address to, Address from, std::size_t bytes, Stream stream) override {
    const Current current(*this);
    copy_(to, from, bytes, stream);
  }

  void fill(Address memory, u8 byte, std::size_t bytes, Stream stream) override {
    const Current current(*this);
    fill_(memory, byte, bytes, stream);
  }

  bool is_idle(Stream stream) override {
    constexpr int kNotReady = 600;
    const Current current(*this);
    const int result = query_.attempt(stream);
    if (result != kNotReady) query_.check(result);
    return result == 0;
  }

  void wait(Stream stream) override {
    const Current current(*this);
    synchronize_(stream);
  }

  bool is_capturing(Stream stream) override {
    const Current current(*this);
    int status = 0;
    capture_status_(stream, &status);
    return status != 0;
  }

  void run(std::string_view kernel, u32 blocks, const void* arguments, Stream stream) override {
    const Current current(*this);
    launch_(kernels_.at(kernel), blocks, 1, 1, kLanes, 1, 1, 0, stream, &arguments, nullptr);
  }

 protected:
  void* allocate_pinned(std::size_t bytes) override {
    const Current current(*this);
    void* memory = nullptr;
    Call<void**, std::size_t, unsigned>("cuMemHostAlloc")(&memory, bytes, 0);
    return memory;
  }

 private:
  /// The calling thread may have another device, or none. If this fails, so does the next call.
  class Current {
   public:
    explicit Current(const Gpu& gpu)
        : gpu_(&gpu), is_pushed_(gpu.push_.attempt(gpu.context_) == 0) {}
    Current(const Current&) = delete;
    Current& operator=(const Current&) = delete;
    Current(Current&&) = delete;
    Current& operator=(Current&&) = delete;
    ~Current() {
      Handle popped = nullptr;
      if (is_pushed_) gpu_->pop_.attempt(&popped);
    }

   private:
    const Gpu* gpu_;
    bool is_pushed_;
  };

  Call<Handle> push_{"cuCtxPushCurrent"};
  Call<Handle*> pop_{"cuCtxPopCurrent"};
  Call<Address*, std::size_t, Stream> allocate_{"cuMemAllocAsync"};
  Call<Address, Stream> free_{"cuMemFreeAsync"};
  Call<Address*, std::size_t> allocate_now_{"cuMemAlloc"};
  Call<Address> free_when_idle_{"cuMemFree"};
  Call<Address, Address, std::size_t, Stream> copy_{"cuMemcpyAsync"};
  Call<Address, unsigned char, std::size_t, Stream> fill_{"cuMemsetD8Async"};
  Call<Stream> query_{"cuStreamQuery"};
  Call<Stream> synchronize_{"cuStreamSynchronize"};
  Call<Stream, int*> capture_status_{"cuStreamIsCapturing"};
  Call<Handle, u32, u32, u32, u32, u32, u32, u32, Stream, const void**, void**> launch_{
      "cuLaunchKernel"};
  Handle context_ = nullptr;
  int has_pools_ = 0;
  std::mutex loading_;
  std::map<std::string_view, Handle> kernels_;
  bool has_kernels_ = false;
};

}  // namespace

Device& open_gpu(int ordinal, Stream stream) {
  Gpu& gpu = Gpu::with_ordinal(ordinal);
  gpu.load_kernels(stream);
  return gpu;
}

Device& gpu_memory(int ordinal) { return Gpu::with_ordinal(ordinal); }

int gpu_of(Address memory) {
  constexpr int kMemoryType = 2;
  constexpr int kOrdinal = 9;
  constexpr int kOnDevice = 2;
  static const Call<int*, int, Address> attribute("cuPointerGetAttribute");
  int type = 0;
  if (attribute.attempt(&type, kMemoryType, memory) != 0 || type != kOnDevice)
    fail(ErrorKind::invalid_argument, "the buffer at {:#x} is not in a GPU's memory", memory);
  int ordinal = 0;
  attribute(&ordinal, kOrdinal, memory);
  return ordinal;
}

}  // namespace gradwire::device
