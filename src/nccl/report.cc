#include "nccl/report.h"

#include <cstdio>
#include <unistd.h>

#include "base/formatted.h"

namespace gradwire::nccl {
namespace {

std::string readable_bytes(std::uint64_t count) {
  auto value = static_cast<double>(count);
  for (const char* const unit : {"kB", "MB", "GB"}) {
    value /= 1000;
    if (value < 1000) return formatted("{:.1f} {}", value, unit);
  }
  return formatted("{:.1f} TB", value / 1000);
}

double percent(std::uint64_t part, std::uint64_t whole) {
  return 100 * static_cast<double>(part) / static_cast<double>(whole);
}

}  // namespace

void print_line(const std::string& text) {
  const std::string line =
      formatted("gradwire: [{}:{}] {}\n", transport::host_name(), ::getpid(), text);
  std::fputs(line.c_str(), stderr);
}

void Report::set_quiet(bool is_quiet) {
  const std::scoped_lock lock(mutex_);
  is_quiet_ = is_quiet;
}

void Report::announce(const std::string& text) {
  const std::scoped_lock lock(mutex_);
  if (process_.exchange(::getpid()) == ::getpid()) return;
  next_report_ = transport::Clock::now() + interval_;
  if (!is_quiet_) print_line(text);
}

void Report::add(const transport::Completion& send) {
  const std::scoped_lock lock(mutex_);
  bytes_ += send.bytes;
  wire_bytes_ += send.wire_bytes;
  skipped_bytes_ += send.skipped_bytes;
  const transport::Clock::time_point now = transport::Clock::now();
  if (process_ == 0 || now < next_report_) return;
  interval_ *= 2;
  next_report_ = now + interval_;
  print_totals_locked();
}

void Report::print_totals() {
  // This test comes first because a fork may have copied the mutex while it was locked.
  if (process_ != ::getpid()) return;
  const std::scoped_lock lock(mutex_);
  print_totals_locked();
}

void Report::print_totals_locked() {
  if (std::exchange(printed_bytes_, bytes_) == bytes_ || is_quiet_) return;
  if (bytes_ == 0) {
    print_line("had nothing to send: NCCL uses no network for this rank's messages");
    return;
  }
  std::string text = formatted("sent {} for NCCL's {} ({:.1f}%)", readable_bytes(wire_bytes_),
                               readable_bytes(bytes_), percent(wire_bytes_, bytes_));
  if (const double skipped = percent(skipped_bytes_, bytes_); skipped >= 1)
    text += formatted("; {:.0f}% went uncompressed because that was faster", skipped);
  print_line(text);
}

}  // namespace gradwire::nccl
