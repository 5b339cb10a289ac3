#pragma once

#include <deque>
#include <ifaddrs.h>
#include <string>
#include <vector>

#include <net/if.h>
#include <netinet/in.h>

namespace gradwire::testing {

struct Interface {
  std::string name;
  std::string address;  ///< of IPv4 or IPv6
  unsigned flags = IFF_UP | IFF_RUNNING;
};

/// While it lives, getifaddrs reports these interfaces, or fails if there are none.
class FakeInterfaces {
 public:
  explicit FakeInterfaces(std::vector<Interface> interfaces);
  ~FakeInterfaces();
  FakeInterfaces(const FakeInterfaces&) = delete;
  FakeInterfaces& operator=(const FakeInterfaces&) = delete;
  FakeInterfaces(FakeInterfaces&&) = delete;
  FakeInterfaces& operator=(FakeInterfaces&&) = delete;

  ifaddrs* list() noexcept { return entries_.empty() ? nullptr : &entries_.front(); }

 private:
  std::vector<Interface> interfaces_;
  std::deque<sockaddr_storage> addresses_;
  std::deque<ifaddrs> entries_;
};

}  // namespace gradwire::testing
