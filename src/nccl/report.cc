#include "nccl/report.h"

#include <cstdio>
#include <pthread.h>
#include <unistd.h>

#include "base/formatted.h"

namespace gradwire::nccl {
namespace {

/// The decisions for a smaller message, such as a barrier, say little about the job.
constexpr std::size_t kMinRepresentativeBytes = std::size_t{32} << 10U;

HistoryRecord history_record(history::Budget& budget) {
  const std::int64_t sufficient = history::peaks().sufficient_bytes;
  HistoryRecord record{
      .budget = budget.state(),
      .held_bytes = budget.held_bytes(),
      .peak_bytes = history::peaks().held_bytes,
      .suggested_bytes = (sufficient * 21 / 20 + 999'999) / 1'000'000 * 1'000'000,
      .given_back_bytes = history::statistics().given_back,
      .resent_bytes = history::statistics().resent,
  };
  std::ranges::copy(history::statistics().missed, record.missed_bytes.begin());
  return record;
}

}  // namespace

void print_line(const std::string& text) {
  const std::string line =
      formatted("gradwire: [{}:{}] {}\n", transport::host_name(), ::getpid(), text);
  std::fputs(line.c_str(), stderr);
}

void Report::announce(const Settings& settings, std::vector<std::string> interfaces,
                      std::shared_ptr<history::Monitor> monitor) {
  const std::scoped_lock lock(mutex_);
  form_ = settings.report;
  monitor_ = std::move(monitor);
  identity_ = {
      .version = GRADWIRE_VERSION,
      .host = transport::host_name(),
      .process = ::getpid(),
      .rank = settings.rank,
      .interfaces = std::move(interfaces),
      .threads = settings.transport.threads,
  };
  if (process_.exchange(::getpid()) == ::getpid()) return;
  const Record record = publish();
  print(record, describe_start(record));
  try {
    std::thread thread = transport::start_thread([this] { run(); });
    ::pthread_setname_np(thread.native_handle(), "gradwire-status");
    thread.detach();
  } catch (const Error&) {  // NOLINT(bugprone-empty-catch)
    // The job runs without the thread, and reports only at its end.
  }
}

void Report::add_send(const transport::Completion& send) {
  const std::scoped_lock lock(traffic_mutex_);
  traffic_.sent_bytes += send.bytes;
  traffic_.wire_bytes += send.wire_bytes;
  traffic_.tally += send.tally;
  if (send.bytes < kMinRepresentativeBytes) return;
  traffic_.coding = send.coding;
  traffic_.sockets = send.sockets;
}

void Report::add_receive(std::size_t bytes) {
  const std::scoped_lock lock(traffic_mutex_);
  traffic_.received_bytes += bytes;
}

void Report::run() {
  for (std::uint64_t interval_s = 60;; interval_s *= 2) {
    for (std::uint64_t second = 1; second <= interval_s; ++second) {
      std::this_thread::sleep_for(std::chrono::seconds(1));
      std::unique_lock lock(traffic_mutex_);
      // The first interval starts with the traffic, since a job may load its model for long.
      if (traffic_.sent_bytes + traffic_.received_bytes == 0) second = 0;
      lock.unlock();
      update(second == interval_s);
    }
  }
}

void Report::update(bool prints) noexcept {
  // This test comes first because a fork may have copied the mutex while it was locked.
  if (process_ != ::getpid()) return;
  try {
    const std::scoped_lock lock(mutex_);
    const Record record = publish();
    const std::uint64_t bytes = record.traffic.sent_bytes + record.traffic.received_bytes;
    if (prints && std::exchange(printed_bytes_, bytes) != bytes)
      print(record, describe_totals(record));
  } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch)
    // A lack of memory for the report must not end the job.
  }
}

Record Report::publish() {
  Record record;
  record.identity = identity_;
  record.time_s =
      std::chrono::duration<double>(std::chrono::system_clock::now().time_since_epoch()).count();
  if (monitor_) record.history = history_record(monitor_->budget());
  {
    const std::scoped_lock lock(traffic_mutex_);
    record.traffic = traffic_;
  }
  record.traffic.wire_bytes += history::statistics().resent;
  file_.replace(as_json(record) + "\n");
  return record;
}

void Report::print(const Record& record, const std::string& sentence) const {
  if (form_ == ReportForm::text) print_line(sentence);
  if (form_ == ReportForm::json) std::fputs((as_json(record) + "\n").c_str(), stderr);
}

}  // namespace gradwire::nccl
