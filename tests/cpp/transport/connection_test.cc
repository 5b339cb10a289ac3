#include <filesystem>
#include <malloc.h>

#include <gmock/gmock.h>
#include <sys/resource.h>

#include "support/transport_testing.h"

namespace gradwire::transport {
namespace {

using testing::LoopbackConnection;
using testing::normal_bf16_bytes;
using testing::poll_until;
using testing::transport_context;

constexpr std::size_t kMebibyte = std::size_t{1} << 20U;

std::ptrdiff_t entries_in(const char* folder) {
  return std::distance(std::filesystem::directory_iterator(folder), {});
}

struct SocketsAndThreads {
  unsigned sockets = 1, threads = 1;
  bool hands_over = false;
};

class TransportShapes : public ::testing::TestWithParam<SocketsAndThreads> {
 protected:
  static std::shared_ptr<Context> context(Compression compression = Compression::always) {
    const auto [sockets, threads, hands_over] = GetParam();
    return transport_context({
        .min_sockets = sockets,
        .max_sockets = sockets,
        .threads = threads,
        .always_hands_over = hands_over,
        .compression = compression,
    });
  }
};

INSTANTIATE_TEST_SUITE_P(Transport, TransportShapes,
                         ::testing::Values(SocketsAndThreads{1, 1}, SocketsAndThreads{1, 3},
                                           SocketsAndThreads{5, 1}, SocketsAndThreads{5, 3},
                                           SocketsAndThreads{1, 4, true},
                                           SocketsAndThreads{16, 4, true}));

TEST_P(TransportShapes, MessagesArriveWholeAndInOrderWhenReceivesArePostedLate) {
  LoopbackConnection connection(context());
  connection.grow_to(GetParam().sockets);
  std::vector<Bytes> messages;
  std::vector<std::shared_ptr<const Completion>> sends;
  for (const std::size_t size : {0, 1, 64, 8191, 8192, 131072, 0, 131073, 1500002, 3, 65538, 0})
    messages.push_back(normal_bf16_bytes(size, static_cast<unsigned>(messages.size())));
  sends.reserve(messages.size());
  for (const Bytes& message : messages)
    sends.push_back(connection.sender().send(message, {.is_polled = sends.size() % 3 == 2}));
  for (int i = 0; i < 20; ++i) connection.sender().progress(*sends.back());

  for (std::size_t i = 0; i < messages.size(); ++i) {
    Bytes buffer(messages[i].size() + 100, 0xAB);
    const auto receive = connection.receiver().receive(buffer);
    connection.finish(*sends[i], *receive);
    EXPECT_EQ(receive->bytes, messages[i].size());
    Bytes expected = messages[i];
    expected.resize(buffer.size(), 0xAB);
    EXPECT_TRUE(buffer == expected) << "message " << i;
  }
}

TEST(TransportWrites, TakeAnEmptyMessageAlongButNeverWaitForOne) {
  LoopbackConnection connection(transport_context({.threads = 1}));
  Sender& sender = connection.sender();
  const Bytes data = normal_bf16_bytes(1000);
  const auto alone = sender.send(data);
  sender.step();
  EXPECT_TRUE(alone->is_done);
  const auto first = sender.send(data);
  const auto empty = sender.send({});
  sender.step();
  EXPECT_TRUE(first->is_done && empty->is_done);
  for (const auto& send : {alone, first, empty}) {
    Bytes buffer(data.size());
    const auto receive = connection.receiver().receive(buffer);
    connection.finish(*send, *receive);
    EXPECT_EQ(receive->bytes, send->bytes);
    EXPECT_EQ(send->wire_bytes, send->bytes + HeaderBytes().size());
  }
}

TEST_P(TransportShapes, EachEndCanBeDrivenByItsOwnThreadWithManyOpenRequests) {
  LoopbackConnection connection(context());
  const Bytes data = normal_bf16_bytes(kMebibyte);
  const auto message = [&](std::size_t i) { return ByteSpan(data).subspan(i * 32002); };
  constexpr std::size_t kOpen = 32;
  const std::jthread sending([&] {
    std::vector<std::shared_ptr<const Completion>> sends(kOpen);
    for (std::size_t i = 0; i < kOpen; ++i) sends[i] = connection.sender().send(message(i));
    for (const auto& send : sends) poll_until([&] { return connection.sender().progress(*send); });
  });
  std::vector<Bytes> buffers(kOpen, Bytes(data.size()));
  std::vector<std::shared_ptr<const Completion>> receives(kOpen);
  for (std::size_t i = 0; i < kOpen; ++i) receives[i] = connection.receiver().receive(buffers[i]);
  for (std::size_t i = 0; i < kOpen; ++i) {
    poll_until([&] { return connection.receiver().progress(*receives[i]); });
    buffers[i].resize(receives[i]->bytes);
    EXPECT_TRUE(std::ranges::equal(buffers[i], message(i))) << "message " << i;
  }
}

TEST_P(TransportShapes, ASenderMayCloseAsSoonAsItsSendIsDone) {
  LoopbackConnection connection(context());
  connection.grow_to(GetParam().sockets);
  const Bytes message = normal_bf16_bytes(140000);
  const auto send = connection.sender().send(message);
  poll_until([&] { return connection.sender().progress(*send); });
  connection.close_sender();
  Bytes buffer(message.size());
  const auto receive = connection.receiver().receive(buffer);
  poll_until([&] { return connection.receiver().progress(*receive); });
  EXPECT_TRUE(buffer == message);
}

// The sanitizers report a thread that touches the freed memory.
TEST_P(TransportShapes, MemoryOfAbandonedMessagesCanBeFreedBeforeTheConnection) {
  const Bytes data = normal_bf16_bytes(4 * kMebibyte);
  for (int calls = 1; calls < 3; ++calls) {
    LoopbackConnection connection(context());
    Bytes message = data;
    Bytes buffer(message.size());
    const auto send = connection.sender().send(message);
    const auto receive = connection.receiver().receive(buffer);
    for (int i = 0; i < calls; ++i) {
      connection.sender().progress(*send);
      connection.receiver().progress(*receive);
    }
    connection.sender().pause_workers();
    connection.receiver().pause_workers();
    const Bytes before = buffer;
    message = Bytes();
    std::this_thread::sleep_for(std::chrono::milliseconds(5));
    EXPECT_TRUE(buffer == before);
    buffer = Bytes();
  }
}

// This thread plays the GPU under LL128: a line's data must be there once its flag is.
TEST_P(TransportShapes, APolledBufferNeverShowsAFlagBeforeItsData) {
  std::array connections{
      LoopbackConnection(context()),
      LoopbackConnection(context(Compression::never)),
  };
  for (auto& connection : connections) connection.grow_to(GetParam().sockets);
  constexpr std::size_t kLineWords = 16;
  constexpr std::size_t kWords = 4096 * kLineWords;
  std::vector<std::uint64_t> message(kWords);
  std::vector<std::uint64_t> buffer(kWords);
  for (std::uint64_t step = 1; step <= 6; ++step) {
    LoopbackConnection& connection = connections.at(step % 2);
    std::ranges::fill(message, step);
    std::size_t stale = 0;
    std::jthread device([&] {
      for (std::size_t end = kLineWords; end <= kWords; end += kLineWords) {
        poll_until([&] { return std::atomic_ref(buffer[end - 1]).load() == step; });
        for (std::size_t i = end - kLineWords; i < end; ++i) stale += buffer[i] != step ? 1 : 0;
      }
    });
    const auto send = connection.sender().send(bytes_of(message), {.is_polled = true});
    connection.finish(*send, *connection.receiver().receive(
                                 {reinterpret_cast<std::uint8_t*>(buffer.data()), 8 * kWords}));
    device.join();
    EXPECT_EQ(stale, 0U);
  }
}

TEST(Transport, OnlyLargeCompressibleMessagesAreCoded) {
  LoopbackConnection connection(transport_context({.compression = Compression::always}));
  Bytes buffer(kMebibyte);
  const Bytes gradient = normal_bf16_bytes(kMebibyte);
  EXPECT_LT(connection.transfer(gradient, buffer)->wire_bytes, 0.7 * kMebibyte);
  const std::size_t with_headers = kMebibyte + 4 * TransportHeader::kBytes;
  EXPECT_EQ(connection.transfer(ByteSpan(gradient).first(4096), buffer)->wire_bytes,
            4096 + TransportHeader::kBytes);
  Bytes noise(kMebibyte);
  std::ranges::generate(noise, std::mt19937(3));  // NOLINT(bugprone-random-generator-seed)
  EXPECT_EQ(connection.transfer(noise, buffer)->wire_bytes, with_headers);
  EXPECT_TRUE(buffer == noise);

  LoopbackConnection plain(transport_context({.compression = Compression::never}));
  EXPECT_EQ(plain.transfer(gradient, buffer)->wire_bytes, with_headers);
}

TEST(Transport, ASendCountsItsBytesByHowTheyWent) {
  LoopbackConnection connection(transport_context({.compression = Compression::always}));
  Bytes message = normal_bf16_bytes(2 * 131072 + 100);
  std::generate_n(message.begin(), 131072,
                  std::mt19937(3));  // NOLINT(bugprone-random-generator-seed)
  Bytes buffer(message.size());
  const Tally tally = connection.transfer(message, buffer)->tally;
  EXPECT_EQ(tally[SentAs::incompressible], 131072U);
  EXPECT_EQ(tally[SentAs::coded], 131072U);
  EXPECT_EQ(tally[SentAs::too_small], 100U);
  LoopbackConnection plain(transport_context({.compression = Compression::never}));
  EXPECT_EQ(plain.transfer(message, buffer)->tally[SentAs::turned_off], message.size());
}

TEST(Transport, WorksOverIpv6) {
  const Address address = testing::loopback_address("::1");
  try {
    Socket::listen(address);
  } catch (const Error& error) {
    GTEST_SKIP() << error.what();
  }
  LoopbackConnection connection(transport_context(), std::nullopt, address);
  const Bytes message = normal_bf16_bytes(300000);
  Bytes buffer(message.size());
  connection.transfer(message, buffer);
  EXPECT_TRUE(buffer == message);
}

TEST(Transport, SmallMessagesNeedOneSocketAtEachEndAndNoListener) {
  const std::ptrdiff_t before = entries_in("/proc/self/fd");
  LoopbackConnection connection(transport_context());
  Bytes buffer(64);
  connection.transfer(Bytes(64, 7), buffer);
  EXPECT_EQ(entries_in("/proc/self/fd") - before, 2);
}

TEST(Transport, FurtherSocketsLeaveHalfOfTheDescriptorsToTheJob) {
  LoopbackConnection connection(transport_context({.min_sockets = 4, .max_sockets = 4}));
  rlimit before{};
  ::getrlimit(RLIMIT_NOFILE, &before);
  const rlimit low{.rlim_cur = 200, .rlim_max = before.rlim_max};
  ::setrlimit(RLIMIT_NOFILE, &low);
  std::vector<Socket> others(101);
  for (Socket& socket : others) socket = Socket::create(false);
  const Bytes message(65536, 1);
  Bytes buffer(message.size());
  const std::ptrdiff_t descriptors = entries_in("/proc/self/fd");
  for (int i = 0; i < 20; ++i) connection.transfer(message, buffer);
  EXPECT_EQ(entries_in("/proc/self/fd"), descriptors);
  EXPECT_TRUE(buffer == message);
  ::setrlimit(RLIMIT_NOFILE, &before);
}

TEST(Transport, AListenerAllocatesASocketOnlyForAWaitingConnection) {
  const Socket listener = Socket::listen(resolve_all("127.0.0.1").at(0));
  const Socket client = Socket::create(false);
  rlimit before{};
  ::getrlimit(RLIMIT_NOFILE, &before);
  // Without a free descriptor, the system call fails even if no connection waits.
  const rlimit exhausted{.rlim_cur = 1, .rlim_max = before.rlim_max};
  ::setrlimit(RLIMIT_NOFILE, &exhausted);
  EXPECT_NO_THROW(listener.accept());
  ::setrlimit(RLIMIT_NOFILE, &before);
  client.connect(listener.local_address());
  pollfd arrival = listener.poll_request(Socket::Direction::read);
  ASSERT_EQ(::poll(&arrival, 1, 10'000), 1);
  EXPECT_TRUE(listener.accept().has_value());
}

TEST(Transport, ThreadsAndMemoryDoNotGrowWithIdleConnections) {
  std::thread([] {}).join();  // ThreadSanitizer starts its own thread along with the first one.
  const std::ptrdiff_t threads_before = entries_in("/proc/self/task");
  const Bytes message = normal_bf16_bytes(kMebibyte);
  Bytes buffer(message.size());
  const auto heap_bytes = [] { return ::mallinfo2().uordblks + ::mallinfo2().hblkhd; };
  {
    const auto context = transport_context({.threads = 3});
    const std::size_t heap_before = heap_bytes();
    std::deque<LoopbackConnection> connections;
    for (int i = 0; i < 100; ++i) connections.emplace_back(context).transfer(message, buffer);
    EXPECT_LE(entries_in("/proc/self/task") - threads_before, 2);
    // One piece buffer at each end would take 56 MB. The shared ones and the codec's take a few.
    EXPECT_LT(heap_bytes() - heap_before, 8 * kMebibyte);
  }
  poll_until([&] { return entries_in("/proc/self/task") <= threads_before; });
}

TEST(Transport, ABlockedSenderHoldsLessThan16MiBOfAHugeMessage) {
  LoopbackConnection connection(
      transport_context({.min_sockets = 32, .max_sockets = 32, .threads = 8}));
  connection.grow_to(32);
  const Bytes part = normal_bf16_bytes(kMebibyte);
  const auto heap_bytes = [] { return ::mallinfo2().uordblks + ::mallinfo2().hblkhd; };
  const std::size_t before = heap_bytes();
  std::shared_ptr<const Completion> send;
  for (int i = 0; i < 1024; ++i) send = connection.sender().send(part);
  for (int i = 0; i < 500; ++i) EXPECT_FALSE(connection.sender().progress(*send));
  connection.sender().pause_workers();
  EXPECT_LT(heap_bytes(), before + 16 * kMebibyte);
}

}  // namespace
}  // namespace gradwire::transport
