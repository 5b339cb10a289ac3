#include "nccl/report.h"

#include <cstdio>
#include <unistd.h>

#include "base/formatted.h"
#include "nccl/history/budget.h"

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

std::string describe_shares(const transport::Tally& tally, std::uint64_t bytes) {
  using transport::SentAs;
  std::vector<std::string> parts;
  for (const auto& [form, words] : {
           std::pair(SentAs::reference, "as references"),
           std::pair(SentAs::delta, "as deltas"),
           std::pair(SentAs::coded, "compressed"),
           std::pair(SentAs::faster_uncoded,
                     "uncompressed because the link was faster than the cores"),
           std::pair(SentAs::incompressible, "incompressible"),
           std::pair(SentAs::too_small, "too small to compress"),
           std::pair(SentAs::turned_off, "with compression turned off"),
       }) {
    if (const double share = percent(tally[form], bytes); share > 0.5)
      parts.push_back(formatted("{:.0f}% {}", share, words));
  }
  return joined(parts, ", ");
}

std::string describe_history() {
  std::string text;
  if (const std::int64_t held = history::peaks().held_bytes; held > 0)
    text = formatted("; the history took up to {}", readable_bytes(held));
  if (const std::int64_t sufficient = history::peaks().sufficient_bytes; sufficient > 0) {
    text += formatted(
        "; this node or a peer lacked memory for the history: GRADWIRE_NCCL_HISTORY={}MB on every "
        "node would do, if that much is free",
        sufficient * 21 / 20 / 1'000'000 + 1);
  }
  return text;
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
  tally_ += send.tally;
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
    print_line("had nothing to send: NCCL uses no network for this rank's messages" +
               describe_history());
    return;
  }
  // A rank through which a ring only enters the node sends little but headers.
  if (bytes_ < 100'000 && tally_[transport::SentAs::too_small] == bytes_) {
    print_line(formatted("had only {} of small messages to send{}", readable_bytes(bytes_),
                         describe_history()));
    return;
  }
  print_line(formatted("sent {} for NCCL's {} ({:.1f}%): {}{}", readable_bytes(wire_bytes_),
                       readable_bytes(bytes_), percent(wire_bytes_, bytes_),
                       describe_shares(tally_, bytes_), describe_history()));
}

}  // namespace gradwire::nccl
