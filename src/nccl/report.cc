#include "nccl/report.h"

#include <cstdio>
#include <unistd.h>

#include "base/formatted.h"

namespace gradwire::nccl {
namespace {

/// The decisions for a smaller message, such as a barrier, say little about the job.
constexpr std::size_t kMinRepresentativeBytes = std::size_t{32} << 10U;

HistoryRecord history_record(history::Budget& budget) {
  const std::int64_t sufficient = history::statistics().sufficient;
  HistoryRecord record{
      .budget = budget.state(),
      .held_bytes = budget.held_bytes(),
      .peak_bytes = history::statistics().peak_held,
      .suggested_bytes = (sufficient * 21 / 20 + 999'999) / 1'000'000 * 1'000'000,
      .given_back_bytes = history::statistics().given_back,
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

bool Report::announce(const Settings& settings, std::vector<std::string> interfaces,
                      std::shared_ptr<history::Monitor> monitor) {
  const Lock lock(mutex_);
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
  if (process_.exchange(::getpid()) == ::getpid()) return false;
  const Record record = publish();
  print(record, describe_start(record));
  return true;
}

void Report::add_send(const transport::Completion& send) {
  const Lock lock(traffic_mutex_);
  traffic_.sent_bytes += send.bytes;
  traffic_.wire_bytes += send.wire_bytes;
  traffic_.resent_bytes += send.repeated_bytes;
  traffic_.tally += send.tally;
  if (send.bytes < kMinRepresentativeBytes) return;
  traffic_.coding = send.coding;
  traffic_.sockets = send.sockets;
}

void Report::add_receive(std::size_t bytes) {
  const Lock lock(traffic_mutex_);
  traffic_.received_bytes += bytes;
}

void Report::tick() {
  {
    // The first interval starts with the traffic, since a job may load its model for long.
    const Lock lock(traffic_mutex_);
    if (traffic_.sent_bytes + traffic_.received_bytes > 0) ++elapsed_s_;
  }
  update(elapsed_s_ == interval_s_);
  if (elapsed_s_ == interval_s_) interval_s_ += std::exchange(elapsed_s_, 0);
}

void Report::update(bool prints) noexcept {
  // This test comes first because a fork may have copied the mutex while it was locked.
  if (process_ != ::getpid()) return;
  try {
    const Lock lock(mutex_);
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
    const Lock lock(traffic_mutex_);
    record.traffic = traffic_;
  }
  file_.replace(as_json(record) + "\n");
  return record;
}

void Report::print(const Record& record, const std::string& sentence) const {
  if (form_ == ReportForm::text) print_line(sentence);
  if (form_ == ReportForm::json) std::fputs((as_json(record) + "\n").c_str(), stderr);
}

}  // namespace gradwire::nccl
