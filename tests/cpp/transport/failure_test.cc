#include <gmock/gmock.h>

#include "support/error_testing.h"
#include "support/transport_testing.h"

namespace gradwire::transport {
namespace {

using ::testing::AllOf;
using ::testing::HasSubstr;
using testing::LoopbackConnection;
using testing::normal_bf16_bytes;
using testing::poll_until;
using testing::refusal;
using testing::transport_context;
using Fault = testing::FaultyRelay::Fault;

auto names_peer_and(const std::string& cause) {
  return AllOf(HasSubstr("peer " + host_name() + " (127.0.0.1)"), HasSubstr(cause));
}

/// The parameter says whether the work is handed over to the pool.
class TransportFault : public ::testing::TestWithParam<bool> {
 protected:
  static std::shared_ptr<Context> context_with(Options options = Options()) {
    options.threads = GetParam() ? 3 : 1;
    options.always_hands_over = GetParam();
    return transport_context(options);
  }
};

INSTANTIATE_TEST_SUITE_P(HandedOver, TransportFault, ::testing::Bool());

TEST_P(TransportFault, AnyFlippedBitIsReported) {
  const Bytes message = normal_bf16_bytes(140000);
  for (const Compression compression : {Compression::always, Compression::never}) {
    const auto context = context_with({.compression = compression});
    for (std::size_t offset = 0; offset < 92000; offset += offset < 80 ? 1 : 9973) {
      LoopbackConnection connection(context, Fault{.offset = offset});
      Bytes buffer(message.size());
      const auto transfer = [&] { connection.transfer(message, buffer); };
      EXPECT_THAT(refusal(ErrorKind::corrupt, transfer), names_peer_and("arrived damaged"))
          << offset;
    }
  }
}

// The checksum covers the restored bytes, so damage to a field that they do not depend on may pass.
TEST_P(TransportFault, AFlippedBitInTheCodersHeadersIsReportedOrHarmless) {
  const Bytes message = normal_bf16_bytes(140000);
  const auto context = context_with({.compression = Compression::always});
  for (std::size_t offset = 80; offset < 160; ++offset) {
    LoopbackConnection connection(context, Fault{.offset = offset});
    Bytes buffer(message.size());
    try {
      connection.transfer(message, buffer);
      EXPECT_EQ(buffer, message) << offset;
    } catch (const Error& error) {
      EXPECT_THAT(error.what(), names_peer_and("arrived damaged")) << offset;
    }
  }
}

TEST_P(TransportFault, DamagedBytesNeverReachAPolledBuffer) {
  LoopbackConnection connection(context_with({.compression = Compression::never}),
                                Fault{.offset = 5000});
  Bytes buffer(20000, 0);
  refusal(ErrorKind::corrupt,
          [&] { connection.transfer(Bytes(20000, 1), buffer, {.is_polled = true}); });
  EXPECT_EQ(std::ranges::count(buffer, 0), 20000);
}

TEST_P(TransportFault, AStreamThatEndsAnywhereIsReported) {
  const auto context = context_with();
  const Bytes message = normal_bf16_bytes(140000);
  for (const std::size_t offset : {0, 1, 31, 32, 33, 50000}) {
    LoopbackConnection connection(context, Fault{.offset = offset, .kind = Fault::Kind::close});
    Bytes buffer(message.size());
    EXPECT_THAT(refusal(ErrorKind::transport, [&] { connection.transfer(message, buffer); }),
                names_peer_and("closed"));
  }
}

TEST_P(TransportFault, LosingOneOfSeveralSocketsBetweenPiecesEndsAfterTheTimeout) {
  const auto context =
      context_with({.min_sockets = 2, .max_sockets = 2, .timeout = std::chrono::seconds(0)});
  LoopbackConnection connection(
      context, Fault{.socket = 1, .offset = 0, .kind = Fault::Kind::close_receiver_only});
  const Bytes message = normal_bf16_bytes(300000);
  Bytes buffer(message.size());
  const auto transfer_until_it_fails = [&] {
    poll_until([&] { return !connection.transfer(message, buffer); });
  };
  EXPECT_THAT(refusal(ErrorKind::transport, transfer_until_it_fails), names_peer_and("closed"));
}

TEST_P(TransportFault, AnOversizedMessageFailsBothEndsAndWritesNothing) {
  LoopbackConnection connection(context_with());
  const Bytes message(1001, 1);
  Bytes buffer(1000, 0);
  EXPECT_THAT(refusal(ErrorKind::limit, [&] { connection.transfer(message, buffer); }),
              names_peer_and("1001 bytes, but the receive has space for 1000"));
  EXPECT_EQ(std::ranges::count(buffer, 0), 1000);
  const auto keep_sending = [&] {
    poll_until([&] {
      connection.sender().progress(*connection.sender().send(message));
      return false;
    });
  };
  EXPECT_THAT(refusal(ErrorKind::transport, keep_sending), names_peer_and("closed"));
  connection.sender().pause_workers();
}

TEST_P(TransportFault, ADeadSenderFailsEveryLaterReceive) {
  LoopbackConnection connection(context_with({.min_sockets = 3, .max_sockets = 3}));
  connection.grow_to(3);
  connection.close_sender();
  Bytes buffer(10);
  for (int i = 0; i < 2; ++i) {
    const auto receive = connection.receiver().receive(buffer);
    const auto wait = [&] { poll_until([&] { return connection.receiver().progress(*receive); }); };
    EXPECT_THAT(refusal(ErrorKind::transport, wait), names_peer_and("closed"));
  }
}

TEST(TransportFailure, ConnectingToADeadListenerNamesItsAddress) {
  const auto context = transport_context();
  Sender sender(context, ListeningReceiver(context, testing::loopback_address()).endpoint());
  const auto connect = [&] { poll_until([&] { return sender.connect(); }); };
  EXPECT_THAT(refusal(ErrorKind::transport, connect),
              AllOf(HasSubstr("peer 127.0.0.1"), HasSubstr("refused")));
}

TEST(TransportFailure, BothEndsNameBothVersionsIfTheyDiffer) {
  ListeningReceiver receiver(transport_context({.version = "1.2.3"}), testing::loopback_address());
  Sender sender(transport_context({.version = "1.2.4"}), receiver.endpoint());
  const auto accept = [&] { poll_until([&] { return sender.connect() || receiver.accept(); }); };
  EXPECT_THAT(refusal(ErrorKind::transport, accept),
              names_peer_and("runs gradwire 1.2.4, but this process runs 1.2.3"));
  EXPECT_THAT(refusal(ErrorKind::transport, [&] { poll_until([&] { return sender.connect(); }); }),
              names_peer_and("runs gradwire 1.2.3, but this process runs 1.2.4"));
}

TEST(TransportFailure, StrangersAreDroppedWithoutAReplyAndDisturbNothing) {
  const auto context = transport_context({.min_sockets = 2, .max_sockets = 2});
  ListeningReceiver receiver(context, testing::loopback_address());
  const auto stranger = [&](ByteSpan bytes) {
    Socket socket = Socket::create(false);
    poll_until([&] { return socket.connect(receiver.endpoint().address) == 0; });
    if (!bytes.empty()) socket.write(bytes);
    return socket;
  };
  Greeting guess{.secret = receiver.endpoint().secret, .version = "0.0.1", .host = "stranger"};
  guess.secret.back() ^= 1U;
  const GreetingBytes wrong = write_greeting(guess);
  const Socket guessing = stranger(wrong);
  const Socket slow = stranger(ByteSpan(wrong).first(20));
  stranger(Bytes(5000, 'x'));
  std::vector<Socket> silent(150);
  for (Socket& socket : silent) socket = stranger({});

  Sender sender(context, receiver.endpoint());
  poll_until([&] {
    const bool is_connected = sender.connect();
    return receiver.accept() && is_connected;
  });
  const Socket late = stranger(wrong);
  const Bytes message = normal_bf16_bytes(300000);
  while (sender.sockets_in_use() < 2) {
    Bytes buffer(message.size());
    const auto send = sender.send(message);
    const auto receive = receiver.receive(buffer);
    poll_until([&] {
      const bool is_sent = sender.progress(*send);
      return receiver.progress(*receive) && is_sent;
    });
    ASSERT_TRUE(buffer == message);
  }
  for (const Socket* const socket : {&guessing, &slow, &late, &std::as_const(silent).back()}) {
    Bytes reply(1);
    IoResult result;
    poll_until([&] { return (result = socket->read(reply)).error != 0 || result.bytes > 0; });
    EXPECT_EQ(result.bytes, 0U);
  }
}

}  // namespace
}  // namespace gradwire::transport
