#include <filesystem>
#include <future>
#include <unistd.h>

#include <gmock/gmock.h>

#include "support/error_testing.h"
#include "support/tcp_testing.h"
#include "support/transport_testing.h"

namespace gradwire {
namespace {

using ::testing::Each;
using ::testing::HasSubstr;
using testing::TcpAddresses;
using testing::TcpRank;
using RelayFault = testing::FaultyRelay::Fault;

/// Two ranks on threads. What rank 0 sends passes a relay.
class TcpPair {
 public:
  explicit TcpPair(unsigned sockets, RelayFault fault = RelayFault(),
                   const TcpOptions& first = testing::loopback_options(),
                   const TcpOptions& second = testing::loopback_options())
      : first_(0, 2, first), second_(1, 2, second), relay_(address_of(second_), fault) {
    const TcpAddresses addresses{
        {"127.0.0.1", first_.group().port()},
        {"127.0.0.1", relay_.address().port},
    };
    first_.connect(addresses, sockets);
    second_.connect(addresses, sockets);
  }

  static transport::Address address_of(TcpRank& rank) {
    transport::Address address = testing::loopback_address();
    address.port = rank.group().port();
    return address;
  }

  TcpRank& first() { return first_; }
  TcpRank& second() { return second_; }

  /// Rank 1 opens all sockets. What rank 0 dials itself would still pass the relay.
  TcpPair& reversed() {
    for (TcpRank* const rank : {&second_, &first_}) rank->group().reverse(0, 1);
    return *this;
  }

  /// Returns each rank's first failure in a number of steps.
  std::array<std::string, 2> run(int steps) {
    const auto train = [steps](TcpRank* rank) {
      std::string failure;
      for (int i = 0; i < steps && failure.empty(); ++i) failure = rank->all_reduce(200000);
      return failure;
    };
    auto first = std::async(std::launch::async, train, &first_);
    auto second = std::async(std::launch::async, train, &second_);
    const auto is_ready = [](const auto& future) {
      return future.wait_for(std::chrono::microseconds(20)) == std::future_status::ready;
    };
    testing::poll_until([&] {
      relay_.forward();
      return is_ready(first) && is_ready(second);
    });
    return {first.get(), second.get()};
  }

 private:
  TcpRank first_, second_;
  testing::FaultyRelay relay_;
};

TEST(Tcp, SumsAreRightOverAnyNumberOfSockets) {
  for (const unsigned sockets : {1, 3, 128}) EXPECT_THAT(TcpPair(sockets).run(5), Each(""));
}

TEST(Tcp, ARankThatCannotBeDialedOpensItsPeersSockets) {
  for (const unsigned sockets : {1, 3, 128}) {
    TcpPair pair(sockets, {.offset = 0, .kind = RelayFault::Kind::close});
    EXPECT_THAT(pair.reversed().run(5), Each(""));
    EXPECT_EQ(pair.first().group().sockets(1), sockets);
  }
}

TEST(Tcp, EitherEndOfAReversedConnectionNoticesThatTheOtherHasGone) {
  for (const unsigned gone : {0, 1}) {
    TcpPair pair(1);
    const std::array groups{&pair.reversed().first().group(), &pair.second().group()};
    groups[0]->send_probe(1, 8);
    EXPECT_NE(groups[1]->await_probe(0, 100), std::nullopt);
    groups.at(gone)->close();
    const auto wait = [&] { groups.at(1 - gone)->await_probe(gone, 100); };
    EXPECT_THAT(testing::refusal(ErrorKind::transport, wait), HasSubstr("closed"));
  }
}

TEST(Tcp, DamageOrABreakAnywhereIsAnErrorOnBothRanks) {
  for (const auto kind : {RelayFault::Kind::flip_bit, RelayFault::Kind::close}) {
    for (const std::size_t offset : {0, 5, 17, 31, 32, 36, 47, 48, 60, 80, 5000, 140000, 300000}) {
      for (const auto& failure : TcpPair(1, {.offset = offset, .kind = kind}).run(4))
        EXPECT_THAT(failure, HasSubstr("rank")) << offset;
    }
  }
}

TEST(Tcp, LosingOneOfSeveralSocketsIsAnErrorOnBothRanks) {
  const RelayFault fault{.socket = 2, .offset = 0, .kind = RelayFault::Kind::close};
  EXPECT_THAT(TcpPair(3, fault).run(10000), Each(HasSubstr("the connection to rank")));
}

TEST(Tcp, ARankThatEndsBeforeItHasConnectedIsNoticed) {
  TcpRank first(0, 2);
  TcpRank second(1, 2);
  first.connect({{"127.0.0.1", first.group().port()}, {"127.0.0.1", second.group().port()}});
  EXPECT_EQ(first.group().await_probe(1, 0.05), std::nullopt);
  second.group().close();
  EXPECT_THAT(testing::refusal(ErrorKind::transport, [&] { first.group().await_probe(1, 100); }),
              HasSubstr("the connection to rank 1 failed"));
}

TEST(Tcp, ARankWithAnotherSecretDoesNotGetIn) {
  TcpRank member(0, 2);
  TcpRank stranger(1, 2, {.address = "127.0.0.1", .secret = {9}});
  stranger.connect({{"127.0.0.1", member.group().port()}, {"127.0.0.1", stranger.group().port()}});
  EXPECT_THAT(stranger.all_reduce(10), HasSubstr("the connection to rank 0 failed"));
}

TEST(Tcp, AFloodOfSilentStrangersDoesNotKeepRanksOut) {
  TcpPair pair(2);
  std::vector<transport::Socket> strangers;
  for (int i = 0; i < 200; ++i) {
    const auto& socket = strangers.emplace_back(transport::Socket::create(false));
    testing::poll_until([&] { return socket.connect(TcpPair::address_of(pair.second())) == 0; });
  }
  EXPECT_THAT(pair.run(3), Each(""));
  testing::poll_until([&] { return strangers.front().has_peer_closed(); });
}

class TcpTls : public ::testing::Test {
 protected:
  void SetUp() override {
    // NOLINTNEXTLINE(bugprone-command-processor)
    if (std::system("openssl version >/dev/null 2>&1") != 0) {
      ASSERT_STRNE(std::getenv("GRADWIRE_TEST_STRICT"), "1") << "needs the program openssl";
      GTEST_SKIP() << "needs the program openssl";
    }
    std::filesystem::create_directories(folder_);
  }
  void TearDown() override { std::filesystem::remove_all(folder_); }

  /// Returns options with a new certificate, which is its own authority.
  TcpOptions with_certificate(const std::string& name) const {
    const std::string path = folder_ / name;
    const std::string command = formatted(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN={1} "
        "-keyout '{0}.key' -out '{0}.pem' 2>/dev/null",
        path, name);
    EXPECT_EQ(std::system(command.c_str()), 0);  // NOLINT(bugprone-command-processor)
    TcpOptions options = testing::loopback_options();
    options.tls = {
        .key = path + ".key",
        .certificate = path + ".pem",
        .authority_file = path + ".pem",
        .authority_folder = "",
    };
    return options;
  }

  /// Rank 1 listens with `listening`. Returns the failure of a rank that connects to it.
  static std::string refusal_of(const TcpOptions& dialing, const TcpOptions& listening) {
    TcpRank first(0, 2, dialing);
    TcpRank second(1, 2, listening);
    first.connect({{"127.0.0.1", first.group().port()}, {"127.0.0.1", second.group().port()}});
    return first.all_reduce(10);
  }

 private:
  std::filesystem::path folder_ =
      std::filesystem::temp_directory_path() / formatted("gradwire-tls-{}", ::getpid());
};

TEST_F(TcpTls, SumsAreRightAndDamageIsRefused) {
  const TcpOptions options = with_certificate("job");
  for (const unsigned sockets : {1, 4})
    EXPECT_THAT(TcpPair(sockets, {}, options, options).run(5), Each(""));
  EXPECT_THAT(TcpPair(4, {.offset = 0}, options, options).reversed().run(5), Each(""));
  EXPECT_THAT(TcpPair(1, {.offset = 50000}, options, options).run(5)[1], HasSubstr("TLS"));
}

TEST_F(TcpTls, PlainTextAndForeignCertificatesDoNotGetIn) {
  const TcpOptions job = with_certificate("job");
  TcpOptions foreign = with_certificate("foreign");
  EXPECT_THAT(refusal_of(testing::loopback_options(), job), HasSubstr("rank 1"));
  EXPECT_THAT(refusal_of(foreign, job), HasSubstr("TLS"));
  // This one trusts the job, but the job does not trust it.
  TlsFiles files = foreign.tls.value_or(TlsFiles{});
  files.authority_file = job.tls.value_or(TlsFiles{}).authority_file;
  foreign.tls = files;
  EXPECT_THAT(refusal_of(foreign, job), HasSubstr("rank 1"));
}

TEST_F(TcpTls, AFileThatCannotBeReadIsNamed) {
  TcpOptions options = testing::loopback_options();
  options.tls = {
      .key = "",
      .certificate = "absent.pem",
      .authority_file = "",
      .authority_folder = "",
  };
  EXPECT_THAT(testing::refusal(ErrorKind::invalid_argument, [&] { TcpGroup(0, 1, options); }),
              HasSubstr("certificate 'absent.pem'"));
}

}  // namespace
}  // namespace gradwire
