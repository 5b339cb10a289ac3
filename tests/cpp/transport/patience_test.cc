#include <cstdlib>

#include <netinet/in.h>
#include <netinet/tcp.h>

#include "nccl/selection/settings.h"
#include "support/error_testing.h"
#include "support/transport_testing.h"

namespace gradwire::transport {
namespace {

/// Plays TCP's backoff through two outages in a row, and returns the second at which one is fatal.
std::optional<int> second_of_failure(int timeout_s, int outage_s) {
  const auto at = [](int second) { return Outage::Time(std::chrono::seconds(second)); };
  Outage outage;
  int now = 0;
  for (int round = 0; round < 2; ++round) {
    const int began = now;
    unsigned attempts = 0;
    for (int pause = 1; now - began <= outage_s; pause = std::min(2 * pause, 120)) {
      ++attempts;
      for (const int next = now + pause; now < next; ++now)
        if (outage.exceeds(std::chrono::seconds(timeout_s), at(now), at(began), attempts))
          return now;
    }
  }
  return std::nullopt;
}

int socket_option(const Socket& socket, int level, int name) {
  int value = 0;
  socklen_t length = sizeof value;
  ::getsockopt(socket.poll_request(Socket::Direction::read).fd, level, name, &value, &length);
  return value;
}

Options plugin_options(std::initializer_list<std::pair<const char*, std::string>> variables) {
  for (const auto& [name, value] : variables) ::setenv(name, value.c_str(), 1);
  const nccl::Settings settings = nccl::read_settings(nccl::NcclSockets());
  for (const auto& [name, value] : variables) ::unsetenv(name);
  return settings.transport;
}

TEST(TransportPatience, OnlyAnOutageBeyondTheTimeoutIsFatal) {
  for (int timeout_s = 2; timeout_s < 900; ++timeout_s) {
    EXPECT_EQ(second_of_failure(timeout_s, timeout_s), std::nullopt) << timeout_s;
    // The attempt that decides is at most one pause away, and has a margin on each side.
    EXPECT_LE(second_of_failure(timeout_s, 9999).value_or(9999), timeout_s + 122);
  }
}

TEST(TransportPatience, KeepAliveProbesSpanTheTimeout) {
  for (const int timeout_s : {2, 7, 12, 300, 3200}) {
    const Socket socket = Socket::create(false);
    socket.configure(plugin_options({{"GRADWIRE_NCCL_TIMEOUT", std::to_string(timeout_s)}}));
    const int pauses = socket_option(socket, IPPROTO_TCP, TCP_KEEPCNT) - 1;
    EXPECT_GT(pauses * socket_option(socket, IPPROTO_TCP, TCP_KEEPINTVL), timeout_s);
  }
}

TEST(TransportPatience, ARefusedDialerRetriesAsOftenAsNcclWould) {
  for (const auto& [count, attempts] : {std::pair{"", 35}, {"0", 1}, {"0x40", 65}}) {
    const Options options =
        plugin_options({{"NCCL_SOCKET_RETRY_CNT", count}, {"NCCL_SOCKET_RETRY_SLEEP_MSEC", "0"}});
    Dialer dialer(Listener({.address = testing::loopback_address()}, options).endpoint(), options);
    Poller poller;
    int made = 0;
    testing::refusal(ErrorKind::transport, [&] {
      testing::poll_until([&] {
        made += dialer.watch(poller) ? 1 : 0;  // It waits for nothing only between attempts.
        return dialer.poll().has_value();
      });
    });
    EXPECT_EQ(made, attempts);
  }
}

TEST(TransportPatience, SocketsGetNcclsBufferSizes) {
  const Options options =
      plugin_options({{"NCCL_SOCKET_SNDBUF", "70000"}, {"NCCL_SOCKET_RCVBUF", "90000"}});
  const Socket socket = Socket::create(false);
  socket.configure(options);
  // Linux doubles what it is given.
  EXPECT_EQ(socket_option(socket, SOL_SOCKET, SO_SNDBUF), 140000);
  EXPECT_EQ(socket_option(socket, SOL_SOCKET, SO_RCVBUF), 180000);
}

}  // namespace
}  // namespace gradwire::transport
