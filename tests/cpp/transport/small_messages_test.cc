// SendPolicy in a job whose small messages wait for each other, in simulated time.
#include <random>

#include <gtest/gtest.h>

#include "transport/policy/send_policy.h"

namespace gradwire::transport {
namespace {

/// Two channels each send a message per turn, and this models one of them. Its times are close to
/// those of all-reduces of 64 KiB on a 2 GHz core.
class SmallMessageJob {
 public:
  static constexpr std::size_t kBytes = std::size_t{16} << 10U;
  static constexpr double kFast = 25e9 / 8, kSlow = 3e8 / 8;

  /// These are shares of the messages.
  struct Shares {
    double coded = 0, sampled = 0;
  };

  explicit SmallMessageJob(unsigned seed) : random_(seed) {
    policy_.report_waits_to(meter_);
    policy_.on_connected(socket_.min_round_trip_s, 1);
    policy_.on_history(std::nullopt);
  }

  Shares run(int messages, double bytes_per_s, std::size_t bytes = kBytes) {
    const Bytes data(bytes);
    Shares shares;
    for (int i = 0; i < messages; ++i) {
      policy_.on_send({.time_s = time_s_}, bytes);
      const SendPolicy::Situation now{.time_s = time_s_, .open_bytes = bytes, .is_receiving = true};
      OutgoingPiece piece{.data = data};
      if (sample(now, piece)) shares.sampled += 1.0 / messages;
      policy_.plan(piece, now, bytes, SendPolicy::Load());
      if (piece.effort == Effort::full) shares.coded += 1.0 / messages;
      transfer(piece, bytes_per_s);
    }
    return shares;
  }

 private:
  bool sample(const SendPolicy::Situation& now, const OutgoingPiece& piece) {
    const SendPolicy::Sampling reason = policy_.sampling_before_piece(time_s_, piece);
    if (reason == SendPolicy::Sampling::none) return false;
    LinkSample seen{.time_s = time_s_, .written_bytes = written_bytes_};
    add_socket(seen, socket_);
    policy_.on_sample(now, seen, reason);
    return true;
  }

  void transfer(const OutgoingPiece& piece, double bytes_per_s) {
    const auto noisy = [&](double s) {
      return s * std::uniform_real_distribution(0.8, 1.2)(random_);
    };
    std::size_t sent = piece.data.size();
    EncodedPiece encoded;
    if (piece.effort == Effort::full) {
      encoded.coding = {.input_bytes = sent, .output_bytes = 2 * sent / 3, .seconds = noisy(10e-6)};
      sent = encoded.coding.output_bytes;
    }
    policy_.on_encoded(encoded);
    policy_.on_write(time_s_, sent, false, socket_);
    policy_.on_pieces_written(piece.data.size());
    written_bytes_ += sent;

    // Both channels encode and decode, which also cools the caches of everything else.
    const double work_s = noisy(60e-6) + 8 * encoded.coding.seconds;
    const double link_s = 2 * static_cast<double>(sent) / bytes_per_s;
    const double turn_s = noisy(40e-6) + work_s + link_s;
    meter_->add_work(std::chrono::nanoseconds(static_cast<std::int64_t>(1e9 * work_s)));
    time_s_ += turn_s;
    socket_.round_trip_s += (link_s - socket_.round_trip_s) / 8;
    socket_.bytes_per_s = static_cast<double>(sent) / turn_s;
  }

  std::mt19937 random_;
  Options options_;
  std::shared_ptr<WaitMeter> meter_ = std::make_shared<WaitMeter>();
  SendPolicy policy_{options_, true};
  TcpState socket_{.min_round_trip_s = 5e-6, .round_trip_s = 5e-6, .is_application_limited = false};
  double time_s_ = 100;
  std::uint64_t written_bytes_ = 0;
};

TEST(SmallMessages, AreCodedOnlyWhileTheLinkIsSlowWhateverCameBefore) {
  for (unsigned seed = 0; seed < 20; ++seed) {
    SCOPED_TRACE(seed);
    SmallMessageJob job(seed);
    // Probes code one message in 64, and noticing a change may take another 64 of the 2000.
    for (int cycle = 0; cycle < 2; ++cycle) {
      EXPECT_LT(job.run(2000, SmallMessageJob::kFast).coded, 0.05);
      EXPECT_GT(job.run(2000, SmallMessageJob::kSlow).coded, 0.95);
    }
  }
}

TEST(SmallMessages, TakeTheBypassOnAnIdleLinkUntilALargeOneComes) {
  constexpr std::size_t kLargest = std::size_t{256} << 10U;
  constexpr double kIdle = 4 * SmallMessageJob::kFast;
  SmallMessageJob job(0);
  job.run(200, kIdle);
  for (const std::size_t bytes : {kLargest / 8, kLargest / 4}) {
    const SmallMessageJob::Shares lone = job.run(1600, kIdle, bytes);
    EXPECT_EQ(lone.coded, 0);
    EXPECT_NEAR(lone.sampled, static_cast<double>(bytes) / (512 * 1024), 1e-3);
  }
  EXPECT_GT(job.run(1600, kIdle, kLargest + 1).coded, 0);
}

TEST(SmallMessages, TheBypassEndsAbove256KiBAndAtAQueueOf88Microseconds) {
  const auto is_open = [](std::size_t bytes, double queued_s) {
    LoneMessages messages;
    for (int i = 0; i < 64; ++i) messages.on_send(bytes, bytes);
    // A round trip of up to three times the minimum shows no queue.
    messages.on_sample({.min_round_trip_s = 5e-6, .round_trip_s = 15e-6 + queued_s}, bytes);
    return messages.is_bypass_open();
  };
  for (const std::size_t kibibytes : {32, 64, 256}) {
    EXPECT_TRUE(is_open(kibibytes * 1024, 88e-6));
    EXPECT_FALSE(is_open(kibibytes * 1024, 89e-6));
  }
  EXPECT_FALSE(is_open(256 * 1024 + 1, 0));
}

}  // namespace
}  // namespace gradwire::transport
