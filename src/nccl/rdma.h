// Finds out whether NCCL would use InfiniBand or RoCE if no plugin took precedence.
#pragma once

#include <filesystem>
#include <optional>
#include <string>

namespace gradwire::nccl {

/// Returns the name of an RDMA device with an active port that this process may open, unless
/// NCCL_IB_DISABLE or NCCL_IB_HCA rules it out. `root` stands in for "/" in tests.
std::optional<std::string> find_rdma_device(const std::filesystem::path& root = "/");

/// Whether libibverbs loads. Without it, as in many container images, NCCL uses no RDMA device.
bool has_verbs_library();

}  // namespace gradwire::nccl
