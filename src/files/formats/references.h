// What deltas start from: tensors by name.
#pragma once

#include <cstdint>
#include <span>
#include <string>

#include "gradwire/dtype.h"
#include "gradwire/error.h"

namespace gradwire::files {

class References {
 public:
  References() = default;
  virtual ~References() = default;
  References(const References&) = delete;
  References& operator=(const References&) = delete;
  References(References&&) = delete;
  References& operator=(References&&) = delete;

  /// Whether there is a tensor of this name and dtype that takes so many bytes.
  virtual bool has(const std::string& name, DType dtype, std::uint64_t bytes) const = 0;
  /// Copies it to `out`, which has its size.
  virtual void read(const std::string& name, DType dtype, std::span<std::uint8_t> out) const = 0;
  /// Whether read() gives what the delta leads to, so that it must not be applied.
  virtual bool is_result(const std::string& /*name*/) const { return false; }
};

/// A delta was not made from what it is applied to.
class ReferenceError : public Error {
 public:
  explicit ReferenceError(const std::string& message)
      : Error(ErrorKind::invalid_argument, message) {}
};

}  // namespace gradwire::files
