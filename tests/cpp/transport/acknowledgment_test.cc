// What TCP has acknowledged when a receiver has got its last message.
#include <filesystem>

#include <gtest/gtest.h>
#include <linux/sockios.h>
#include <sys/ioctl.h>

#include "support/transport_testing.h"

namespace gradwire::transport {
namespace {

bool has_unacknowledged_bytes() {
  for (const auto& entry : std::filesystem::directory_iterator("/proc/self/fd")) {
    int bytes = 0;
    const int descriptor = std::stoi(entry.path().filename());
    // NOLINTNEXTLINE(cppcoreguidelines-pro-type-vararg): POSIX
    if (descriptor > 2 && ::ioctl(descriptor, SIOCOUTQ, &bytes) == 0 && bytes > 0) return true;
  }
  return false;
}

TEST(TransportAcknowledgments, LeaveEverySocketEmptyAfterTheLastMessage) {
  constexpr int kMessages = 200;
  const Bytes data = testing::normal_bf16_bytes(std::size_t{600} << 10U);
  for (const unsigned sockets : {1, 4}) {
    testing::LoopbackConnection connection(testing::transport_context({
        .min_sockets = sockets,
        .max_sockets = sockets,
        .threads = 1,
        .compression = Compression::never,
    }));
    connection.grow_to(sockets);
    Bytes buffer(data.size());
    int delayed = 0;
    for (int i = 0; i < kMessages; ++i) {
      // The sizes vary, so that the last packets have all lengths.
      connection.transfer(Bytes(data.begin() + 2999L * i, data.end()), buffer);
      delayed += has_unacknowledged_bytes() ? 1 : 0;
    }
    // A busy kernel may still be delivering an acknowledgment.
    EXPECT_LT(delayed, kMessages / 10) << sockets << " sockets";
  }
}

}  // namespace
}  // namespace gradwire::transport
