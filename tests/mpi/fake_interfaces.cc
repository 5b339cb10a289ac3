#include "fake_interfaces.h"

#include <dlfcn.h>
#include <utility>

#include <arpa/inet.h>

namespace gradwire::testing {
namespace {

/// MPI's own threads keep seeing the real interfaces.
thread_local FakeInterfaces* active = nullptr;  // NOLINT(*-non-const-global-variables)

void parse(const std::string& text, sockaddr_storage& address) {
  if (inet_pton(AF_INET, text.c_str(), &reinterpret_cast<sockaddr_in&>(address).sin_addr) == 1) {
    address.ss_family = AF_INET;
  } else {
    inet_pton(AF_INET6, text.c_str(), &reinterpret_cast<sockaddr_in6&>(address).sin6_addr);
    address.ss_family = AF_INET6;
  }
}

}  // namespace

FakeInterfaces::FakeInterfaces(std::vector<Interface> interfaces)
    : interfaces_(std::move(interfaces)) {
  for (Interface& interface : interfaces_) {
    parse(interface.address, addresses_.emplace_back());
    ifaddrs* const next = list();
    ifaddrs& entry = entries_.emplace_front();
    entry.ifa_next = next;
    entry.ifa_name = interface.name.data();
    entry.ifa_flags = interface.flags;
    entry.ifa_addr = reinterpret_cast<sockaddr*>(&addresses_.back());
  }
  active = this;
}

FakeInterfaces::~FakeInterfaces() { active = nullptr; }

}  // namespace gradwire::testing

// NOLINTBEGIN(readability-inconsistent-declaration-parameter-name): libc's names are reserved.
extern "C" int getifaddrs(ifaddrs** list) noexcept {
  using gradwire::testing::active;
  if (active == nullptr)
    return reinterpret_cast<decltype(&getifaddrs)>(dlsym(RTLD_NEXT, "getifaddrs"))(list);
  *list = active->list();
  return *list == nullptr ? -1 : 0;
}

extern "C" void freeifaddrs(ifaddrs* list) noexcept {
  if (gradwire::testing::active == nullptr)
    reinterpret_cast<decltype(&freeifaddrs)>(dlsym(RTLD_NEXT, "freeifaddrs"))(list);
}
// NOLINTEND(readability-inconsistent-declaration-parameter-name)
