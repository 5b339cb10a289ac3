// The lists of names in NCCL_SOCKET_IFNAME and NCCL_IB_HCA.
#pragma once

#include <optional>
#include <string_view>

namespace gradwire::transport {

/// `filter` is a comma-separated list of prefixes, each with an optional ":PORT". A leading "^"
/// inverts the list, and a "=" after that asks for whole names. An empty list matches everything.
bool passes_filter(std::string_view filter, std::string_view name,
                   std::optional<int> port = std::nullopt);

}  // namespace gradwire::transport
