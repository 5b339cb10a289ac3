#include "nccl/interface/handle.h"

#include <string_view>

#include "base/fail.h"

namespace gradwire::nccl {
namespace {

// NCCL's own transports begin their handles with a socket address, followed by pointers that they
// expect to be null. A node without the plugin finds an invalid address family in the tag and zeros
// behind it, so it fails at once, instead of waiting or crashing.
constexpr std::string_view kHandleTag = "gradwire";
constexpr std::size_t kHandleScopeAt = 88, kHandleFamilyAt = 92, kHandlePortAt = 94;
constexpr std::size_t kHandleAddressAt = 96, kHandleSecretAt = 112;

[[noreturn]] void refuse_foreign_handle(ByteSpan handle) {
  sockaddr_storage storage{};
  std::memcpy(&storage, handle.data(), std::min(sizeof storage, handle.size()));
  const auto address = transport::from_sockaddr(reinterpret_cast<const sockaddr*>(&storage));
  fail(ErrorKind::transport,
       "peer {} does not use the gradwire plugin; start the job with 'gradwire nccl --' on every "
       "node, or on none. If you have, that peer's log says why it does not use the plugin",
       address ? to_string(*address) : "of unknown address");
}

}  // namespace

void write_handle(const transport::Endpoint& endpoint, std::span<std::uint8_t, kHandleBytes> out) {
  std::ranges::fill(out, 0);
  std::ranges::copy(kHandleTag, out.begin());
  store(&out[kHandleScopeAt], endpoint.address.scope);
  out[kHandleFamilyAt] = endpoint.address.is_ipv6 ? 6 : 4;
  store(&out[kHandlePortAt], endpoint.address.port);
  std::ranges::copy(endpoint.address.bytes, &out[kHandleAddressAt]);
  std::ranges::copy(endpoint.secret, &out[kHandleSecretAt]);
}

transport::Endpoint read_handle(std::span<const std::uint8_t, kHandleBytes> handle) {
  if (!std::ranges::equal(handle.first(kHandleTag.size()), bytes_of(kHandleTag)))
    refuse_foreign_handle(handle);
  transport::Endpoint endpoint;
  endpoint.address.scope = load<std::uint32_t>(&handle[kHandleScopeAt]);
  endpoint.address.is_ipv6 = handle[kHandleFamilyAt] == 6;
  endpoint.address.port = load<std::uint16_t>(&handle[kHandlePortAt]);
  std::copy_n(&handle[kHandleAddressAt], endpoint.address.bytes.size(),
              endpoint.address.bytes.begin());
  std::copy_n(&handle[kHandleSecretAt], endpoint.secret.size(), endpoint.secret.begin());
  return endpoint;
}

}  // namespace gradwire::nccl
