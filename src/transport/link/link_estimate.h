// What a sender knows about its link: the latest sample, the round trip, and how fast it could send
// if it had enough data. All of its rules use this one round trip and this one rate.
//
// A rate that is too low makes a job wait for acknowledgments where sending would be faster, and
// references then leave nothing to measure. So the estimate errs upwards: it takes only samples
// that the link has limited, follows the higher ones, and rises while it is relied on without a new
// one.
//
// Short bursts are an exception. A token bucket lets them through at any speed, and deltas consist
// of nothing else. They do not raise a rate that was measured behind a backlog.
//
// One socket's rate is TCP's delivery rate. Those of several sockets cannot be added, because the
// sockets take turns and each measures a burst. Their bytes are divided by their busy time instead.
#pragma once

#include <array>
#include <cstdint>

#include "transport/link/link_sample.h"

namespace gradwire::transport {

class LinkEstimate {
 public:
  /// On any link, a byte costs this much CPU time. It applies until the link has been measured.
  static constexpr double kMinSecondsPerByte = 5e-10;

  LinkEstimate() = default;
  explicit LinkEstimate(double round_trip_s) : round_trip_s_(round_trip_s) {}

  void record(const LinkSample& sample);
  /// Takes TCP's shortest round trip, or 0 if that is unknown. Each sample includes one.
  void on_round_trip(double seconds) noexcept;
  void on_write(std::size_t bytes) noexcept { unsampled_bytes_ += bytes; }
  /// Takes the pace at which the receiver gets bytes, or 0. A proxy hides it from this host's TCP.
  void on_arrival(double s_per_byte) noexcept { arrival_s_per_byte_ = s_per_byte; }
  /// Takes time that was spent waiting because of the estimate.
  void age(double seconds) noexcept { age_s_ += seconds; }
  /// Keeps the link's rate. The next sample is of a new connection, which may take another path.
  void restart() noexcept;

  /// Returns TCP's shortest round trip of the last minutes, or 0. The handshake's alone is not
  /// enough, because it may have waited in a queue behind the data of other connections.
  double round_trip_s() const noexcept { return round_trip_s_; }

  bool is_measured() const noexcept { return bytes_per_s_ > 0; }
  double seconds_per_byte() const;
  /// Returns the measured rate before it has aged, or 0.
  double bytes_per_s() const noexcept { return bytes_per_s_; }

  /// The estimate takes the place of the sum of several delivery rates in this sample.
  const LinkSample& latest() const noexcept { return latest_; }
  /// The bytes that have been written since the latest sample.
  std::size_t unsampled_bytes() const noexcept { return unsampled_bytes_; }
  /// Returns 0 until a sample has seen a socket that holds bytes.
  std::size_t send_buffer_bytes() const noexcept { return send_buffer_bytes_; }
  /// Whether this host's queue may hold all that the link needs to stay busy until the next sample.
  bool may_be_full() const;

 private:
  struct Transfer {
    double bytes = 0;
    double seconds = 0;
  };

  void measure_one_socket(const LinkSample& sample);
  void measure_several_sockets(const LinkSample& sample);
  /// Forgets that the rate was measured behind a backlog if megabytes have been delivered faster.
  void check_throughput(double time_s, double delivered_bytes);
  void keep_latest_rates(std::size_t count);
  void add_rate(double bytes_per_s);

  LinkSample latest_;
  double round_trip_s_ = 0;
  std::size_t unsampled_bytes_ = 0;
  std::size_t send_buffer_bytes_ = 0;

  std::array<double, 8> recent_{};
  std::uint64_t samples_ = 0;
  double bytes_per_s_ = 0;
  double arrival_s_per_byte_ = 0;
  double age_s_ = 0;

  // These fields measure one socket.
  std::uint64_t backlog_samples_ = 0;
  double last_socket_rate_ = 0;
  double window_start_s_ = 0;
  double window_bytes_ = 0;
  double acknowledged_bytes_ = 0;  ///< when TCP's rate was last read
  double time_s_ = 0;              ///< of that reading
  std::size_t backlog_bytes_ = 0;  ///< This was the backlog at that reading.

  Transfer busy_;  ///< what several sockets have delivered since the last rate
  std::uint64_t averages_in_a_row_ = 0;
};

}  // namespace gradwire::transport
