// Keeps gradwire's sockets from counting against the job's soft limit on open files.
#pragma once

#include <cstddef>

namespace gradwire::transport {

/// The soft limit rises by the most that all allowances of the process have held at one time, as
/// far as the hard limit lets it. It never falls.
class DescriptorAllowance {
 public:
  explicit DescriptorAllowance(std::size_t count) { resize(count); }
  ~DescriptorAllowance() { resize(0); }
  DescriptorAllowance(const DescriptorAllowance&) = delete;
  DescriptorAllowance& operator=(const DescriptorAllowance&) = delete;
  DescriptorAllowance(DescriptorAllowance&&) = delete;
  DescriptorAllowance& operator=(DescriptorAllowance&&) = delete;

  void resize(std::size_t count);

 private:
  std::size_t count_ = 0;
};

}  // namespace gradwire::transport
