#include "nccl/reporting/report.h"

#include <cstdio>
#include <unistd.h>

#include "base/formatted.h"

namespace gradwire::nccl {
namespace {

/// The decisions for a smaller message, such as a barrier, say little about the job.
constexpr std::size_t kMinRepresentativeBytes = std::size_t{32} << 10U;
/// The log names only the causes that have at least this share of the bytes.
constexpr double kMinPrintedPercent = 10;

void print_json(const Record& record) { std::fputs((as_json(record) + "\n").c_str(), stderr); }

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

void Report::add_communicator(std::uint64_t id) {
  const Lock lock(mutex_);
  if (process_ == ::getpid()) {
    node_->add_communicator(id);
  } else {
    first_communicators_.push_back(id);
  }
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
  if (process_ == ::getpid()) return false;
  expected_ranks_ = static_cast<std::size_t>(ranks_on_node());
  {
    const Lock traffic_lock(traffic_mutex_);
    node_ = std::make_unique<NodeRanks>(settings.rank, std::exchange(first_communicators_, {}));
  }
  ranks_in_job_ = ranks_in_job();
  rehearsal_log_ = RehearsalLog::for_this_process();
  process_ = ::getpid();
  const Record record = publish(Occasion::report);
  if (form_ == ReportForm::text) print_line(describe_start(record));
  if (form_ == ReportForm::json) print_json(record);
  return true;
}

std::shared_ptr<transport::WaitingReceivers> Report::waiting_receivers() {
  if (process_ != ::getpid()) return std::make_shared<transport::WaitingReceivers>();
  const Lock lock(mutex_);
  find_ranks();
  return node_->waiting_receivers();
}

void Report::add_send(const transport::Completion& send) {
  const Lock lock(traffic_mutex_);
  traffic_.sent_bytes += send.bytes;
  traffic_.wire_bytes += send.wire_bytes;
  traffic_.resent_bytes += send.repeated_bytes;
  traffic_.tally += send.tally;
  traffic_.constant_bytes += send.savings[transport::Saving::constant_data];
  if (node_) node_->add_send(send);
  if (send.bytes < kMinRepresentativeBytes) return;
  traffic_.coding = send.coding;
  traffic_.sockets = send.sockets;
  traffic_.link = send.link;
  traffic_.threads = send.threads;
}

void Report::add_receive(const transport::Completion& receive) {
  const Lock lock(traffic_mutex_);
  traffic_.received_bytes += receive.bytes;
  if (node_) node_->add_receive(receive);
  if (receive.bytes >= kMinRepresentativeBytes) traffic_.threads = receive.threads;
}

void Report::tick() {
  // The first interval starts with the traffic, since a job may load its model for long.
  ++(has_traffic_ ? elapsed_s_ : silent_s_);
  const bool is_due = (has_traffic_ ? elapsed_s_ : silent_s_) == interval_s_;
  update(is_due ? Occasion::report : Occasion::tick);
  if (elapsed_s_ == interval_s_) interval_s_ += std::exchange(elapsed_s_, 0);
}

void Report::finish() noexcept {
  if (process_ != ::getpid()) return;
  update(Occasion::end);
  const Lock lock(mutex_);
  if (node_) node_->leave();
}

void Report::find_ranks() {
  // A launcher that has started one process does not know how many ranks that one spawns.
  if (expected_ranks_ == 1 || node_->live_ranks() < expected_ranks_) node_->find_ranks();
}

void Report::update(Occasion occasion) noexcept {
  // This test comes first because a fork may have copied the mutex while it was locked.
  if (process_ != ::getpid()) return;
  try {
    const Lock lock(mutex_);
    find_ranks();
    const Record record = publish(occasion);
    has_traffic_ = message_bytes(record.node.total) > 0;
    if (occasion == Occasion::tick) return;
    print(record);
    if (!has_traffic_) explain_silence(record, occasion);
  } catch (const std::exception&) {  // NOLINT(bugprone-empty-catch)
    // A lack of memory for the report must not end the job.
  }
}

Record Report::publish(Occasion occasion) {
  Record record;
  record.identity = identity_;
  record.time_s =
      std::chrono::duration<double>(std::chrono::system_clock::now().time_since_epoch()).count();
  if (monitor_) record.history = history_record(monitor_->budget());
  {
    const Lock lock(traffic_mutex_);
    record.traffic = traffic_;
  }
  record.node = record.history
                    ? node_->record(record.history->peak_bytes, record.history->suggested_bytes)
                    : node_->record(0, 0);
  const std::string line = as_json(record) + "\n";
  file_.replace(line);
  rehearsal_log_.add(line, record.traffic.sent_bytes + record.traffic.received_bytes,
                     occasion == Occasion::end);
  return record;
}

void Report::print(const Record& record) {
  const std::uint64_t bytes = record.traffic.sent_bytes + record.traffic.received_bytes;
  if (form_ == ReportForm::json && std::exchange(printed_bytes_, bytes) != bytes)
    print_json(record);
  if (form_ != ReportForm::text || !has_traffic_ || !node_->claim_report(record.node.total)) return;
  for (const std::string& line : describe_savings(record.node.total)) print_line(line);
  for (const std::string& cause : describe_causes(record, kMinPrintedPercent))
    print_line("of the bytes sent recently, " + cause);
  print_line(describe_node(record));  // Scripts look for the totals in the last line.
}

void Report::explain_silence(const Record& record, Occasion occasion) {
  // Unless the launcher tells the job's size, traffic to other nodes may still follow.
  const auto local_ranks = std::max(expected_ranks_, static_cast<std::size_t>(record.node.ranks));
  const bool is_one_machine =
      ranks_in_job_ ? *ranks_in_job_ <= local_ranks : occasion == Occasion::end;
  if (form_ != ReportForm::text || !is_one_machine || identity_.rank.value_or(0) != 0) return;
  if (!node_->claim_report(record.node.total)) return;
  print_line(
      "this job has sent nothing through the plugin, which carries only traffic between nodes. To "
      "see on one machine what it would save, run the job with 'gradwire nccl --rehearse --'");
}

}  // namespace gradwire::nccl
