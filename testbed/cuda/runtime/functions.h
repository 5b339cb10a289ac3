// The replacements for the functions of the CUDA runtime, the CUDA driver and NVML.
#pragma once

#include <string>
#include <string_view>
#include <type_traits>
#include <vector>

namespace cuda_on_cpu {

inline constexpr int kSuccess = 0;

/// The System V calling convention lets a replacement omit the trailing parameters that it ignores.
struct Function {
  template <class Callable>
  Function(std::string_view function_name, Callable callable)
      : name(function_name), address(reinterpret_cast<void*>(+callable)) {}

  std::string_view name;
  void* address;
};

using Functions = std::vector<Function>;

Functions device_functions();
Functions launch_functions();
Functions memory_functions();
Functions module_functions();
Functions nvml_functions();
Functions stream_functions();

/// Returns the replacement for a function. If there is none, calling the result fails by name.
void* replacement_for(std::string_view name);

/// Prints the message and aborts. An error code would not do, because callers ignore many of them.
[[noreturn]] void fail(const std::string& message);

inline int succeed() { return kSuccess; }

/// Stores a result unless the caller has passed null for it.
template <class T>
int give(T* out, const std::type_identity_t<T>& value) {
  if (out != nullptr) *out = value;
  return kSuccess;
}

}  // namespace cuda_on_cpu
