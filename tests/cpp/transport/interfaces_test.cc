#include "transport/sockets/interfaces.h"

#include <cstdlib>

#include "support/error_testing.h"

namespace gradwire::transport {
namespace {

class InterfaceRule : public ::testing::Test {
 protected:
  void SetUp() override { TearDown(); }
  void TearDown() override {
    for (const char* const name : {"GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"}) ::unsetenv(name);
  }

  static Interface interface(const char* name, const char* address, bool is_running = true) {
    return {
        .name = name,
        .address = resolve(address).value_or(Address{}),
        .netmask = Address(),
        .is_running = is_running,
    };
  }

  static InterfaceChoice chosen(const char* variable, const char* value) {
    ::setenv(variable, value, 1);
    return choose_interface(
        {
            interface("lo", "127.0.0.1"),
            interface("docker0", "172.17.0.1"),
            interface("eth2", "10.0.2.2", false),
            interface("eth10", "fd00::2"),
            interface("eth10", "10.0.10.2"),
            interface("eth1", "10.0.1.2"),
            interface("ib0", "10.1.0.2"),
        },
        "", {});
  }
};

TEST_F(InterfaceRule, NcclsVariableIsReadAsNcclReadsIt) {
  for (const auto& [filter, address] : {
           std::pair{"eth", "10.0.10.2"},
           std::pair{"ib,eth1", "10.0.10.2"},
           std::pair{"=eth1", "10.0.1.2"},
           std::pair{"^eth", "10.1.0.2"},
           std::pair{"^eth,ib", "172.17.0.1"},
           std::pair{"^=eth1,lo,docker0", "10.0.10.2"},
           std::pair{"wlan", "127.0.0.1"},
       })
    EXPECT_EQ(chosen("NCCL_SOCKET_IFNAME", filter).address, address) << filter;
}

TEST_F(InterfaceRule, GloosVariableComesFirstAndKeepsAllItsNames) {
  ::setenv("NCCL_SOCKET_IFNAME", "ib", 1);
  const InterfaceChoice choice = chosen("GLOO_SOCKET_IFNAME", "eth1,ib0");
  EXPECT_EQ(choice.address, "10.0.1.2");
  EXPECT_EQ(choice.interface, "eth1,ib0");
  EXPECT_EQ(chosen("GLOO_SOCKET_IFNAME", "absent0").address, "");
}

}  // namespace
}  // namespace gradwire::transport
