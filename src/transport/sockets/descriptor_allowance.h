// Keeps gradwire's optional sockets from taking descriptors that the job needs.
#pragma once

#include <cstddef>

namespace gradwire::transport {

/// The soft limit on open files rises by the most that all allowances of the process have held at
/// one time, as far as the hard limit lets it. It never falls.
class DescriptorAllowance {
 public:
  explicit DescriptorAllowance(std::size_t count = 0) { resize(count); }
  ~DescriptorAllowance() { resize(0); }
  DescriptorAllowance(const DescriptorAllowance&) = delete;
  DescriptorAllowance& operator=(const DescriptorAllowance&) = delete;
  DescriptorAllowance(DescriptorAllowance&&) = delete;
  DescriptorAllowance& operator=(DescriptorAllowance&&) = delete;

  void resize(std::size_t count);
  std::size_t size() const noexcept { return count_; }

  /// The descriptors of all allowances for which the limit could not rise. They are the job's.
  static std::size_t borrowed();

 private:
  std::size_t count_ = 0;
};

enum class SocketPurpose : unsigned char {
  data,        ///< NCCL's own transport would have this socket too, or no NCCL is involved.
  extra_data,  ///< It speeds up a long path, and stays open as long as its connection.
  control,     ///< It serves the history, and closes when the job needs its descriptor.
};

/// Whether a further socket should be done without, while so many descriptors are free.
bool are_descriptors_scarce(SocketPurpose purpose, std::size_t free);
/// Returns how many borrowed descriptors should be closed, while so many are free.
std::size_t descriptors_to_return(std::size_t free);

}  // namespace gradwire::transport
