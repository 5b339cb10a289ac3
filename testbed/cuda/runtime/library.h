#pragma once

#include <map>
#include <stdexcept>
#include <string>

#include "bytes.h"

namespace cuda_on_cpu {

/// NVIDIA's libnccl.so.2 or libcudart.so, with the functions of CUDA and NVML redirected to their
/// replacements. NCCL links the CUDA runtime statically, but keeps its symbol table. The library
/// stays loaded.
class Library {
 public:
  explicit Library(const std::string& path);

  /// The address of a function or variable, which need not be exported.
  Address symbol(const std::string& name) const;

  /// The mangled name of one of NCCL's kernels, or an empty string.
  std::string name_of(const void* kernel) const;

  /// Calls a function of NCCL's interface, and throws if it fails.
  template <class... Arguments>
  void call(const std::string& name, Arguments... arguments) const {
    check(name, reinterpret_cast<int (*)(Arguments...)>(symbol(name))(arguments...));
  }

  /// Throws unless `result` is ncclSuccess.
  void check(const std::string& operation, int result) const;

  /// For example 23007 for 2.30.7.
  int version() const;

 private:
  std::map<std::string, Address> symbols_;
};

}  // namespace cuda_on_cpu
