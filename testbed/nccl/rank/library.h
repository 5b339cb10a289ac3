#pragma once

#include <map>
#include <stdexcept>
#include <string>

#include "bytes.h"

namespace nccl_on_cpu {

/// NVIDIA's libnccl.so.2, with its calls of CUDA and NVML redirected to the stand-ins. This works
/// because the library links the CUDA runtime statically and keeps its symbol table. It stays
/// loaded.
class Library {
 public:
  explicit Library(const std::string& path);

  /// The address of a function or variable, which need not be exported.
  Address symbol(const std::string& name) const;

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

}  // namespace nccl_on_cpu
