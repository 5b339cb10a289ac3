#include "nccl/node_ranks.h"

#include <cctype>
#include <fcntl.h>
#include <filesystem>
#include <unistd.h>

#include <sys/mman.h>
#include <sys/stat.h>

#include "base/environment.h"
#include "base/formatted.h"
#include "base/hash.h"
#include "nccl/file_size_limit.h"

namespace gradwire::nccl {

/// Only its own rank writes to it.
struct RankCounters {
  using Counter = std::atomic<std::uint64_t>;

  Counter order;     ///< the rank and then the process
  Counter alive_at;  ///< in seconds of the steady clock, or 0 after the rank has left
  Counter printed_bytes;
  Counter sent_bytes, received_bytes, received_wire_bytes;
  std::array<Counter, kCauseCount> wire_bytes_by_cause;
  std::atomic<std::int64_t> peak_history_bytes, suggested_history_bytes;
  /// Other ranks read this for every piece, so it has a cache line to itself.
  alignas(64) std::atomic<int> waiting_receivers;
};

class NodeReceivers final : public transport::WaitingReceivers {
 public:
  explicit NodeReceivers(std::shared_ptr<RankCounters> own) : own_(std::move(own)) {}

  void add(int change) noexcept override { own_->waiting_receivers += change; }
  int count() const noexcept override {
    int sum = own_->waiting_receivers;
    for (const Other& other : std::span(others_).first(size_))
      if (other.is_alive) sum += other.counters->waiting_receivers;
    return sum;
  }

  // One thread at a time may call the following functions, while others count.
  void include(std::shared_ptr<const RankCounters> rank) {
    if (size_ == others_.size()) return;
    others_.at(size_).counters = std::move(rank);
    ++size_;
  }
  /// A rank that was killed leaves its count behind.
  void check_ranks(const auto& is_alive) {
    for (Other& other : std::span(others_).first(size_)) other.is_alive = is_alive(*other.counters);
  }

 private:
  struct Other {
    std::shared_ptr<const RankCounters> counters;
    std::atomic<bool> is_alive = true;
  };

  std::shared_ptr<RankCounters> own_;
  std::array<Other, 128> others_;
  std::atomic<std::size_t> size_ = 0;
};

namespace {

/// A rank shows every second that it is alive.
constexpr std::uint64_t kAliveSeconds = 10;

std::uint64_t steady_seconds() {
  return 1 + transport::Clock::now().time_since_epoch() / std::chrono::seconds(1);
}

bool is_alive(const RankCounters& rank) {
  const std::uint64_t alive_at = rank.alive_at;
  return alive_at != 0 && alive_at + kAliveSeconds >= steady_seconds();
}

/// Without a launcher's variables, a job consists of the children of one process.
std::string name_of_job() {
  std::string text;
  for (const char* const name :
       {"MASTER_ADDR", "MASTER_PORT", "PMIX_NAMESPACE", "PMI_KVSNAME", "SLURM_STEP_ID"})
    text += environment_variable(name);
  if (text.empty()) text = formatted("{} {}", ::getppid(), ::getpgrp());
  text = formatted("{} {} {} {} {}", text, environment_variable("SLURM_JOB_ID"),
                   environment_variable("NCCL_HOSTID"), transport::host_name(),
                   transport::build_version());
  return formatted("{:016x}", hash64(bytes_of(std::span(text))));
}

std::string counters_file_name(const std::string& job) { return "gradwire-node-" + job; }

/// Returns null after a failure.
std::shared_ptr<RankCounters> map_counters(int descriptor, int protection) {
  void* const address =
      ::mmap(nullptr, sizeof(RankCounters), protection, MAP_SHARED, descriptor, 0);
  if (address == MAP_FAILED) return nullptr;
  return {static_cast<RankCounters*>(address),
          [](RankCounters* counters) { ::munmap(counters, sizeof(RankCounters)); }};
}

/// Only a file that cannot shrink is safe to map.
bool is_sealed(int descriptor) {
  const int seals = ::fcntl(descriptor, F_GET_SEALS);  // NOLINT(*-vararg)
  return seals >= 0 && (static_cast<unsigned>(seals) & unsigned{F_SEAL_SHRINK}) != 0;
}

/// Returns -1 after a failure.
int create_counters_file(const std::string& name) {
  if (!is_within_file_size_limit(sizeof(RankCounters))) return -1;
  const int descriptor = ::memfd_create(name.c_str(), MFD_CLOEXEC | MFD_ALLOW_SEALING);
  if (descriptor < 0) return -1;
  if (::fchmod(descriptor, S_IRUSR) == 0 && ::ftruncate(descriptor, sizeof(RankCounters)) == 0 &&
      ::fcntl(descriptor, F_ADD_SEALS, F_SEAL_SHRINK) == 0)  // NOLINT(*-vararg)
    return descriptor;
  ::close(descriptor);
  return -1;
}

/// Processes come and go, and those of other users are closed, so errors only end the walk.
void visit_entries(const std::filesystem::path& folder, const auto& visit) {
  std::error_code error;
  for (std::filesystem::directory_iterator entry(folder, error), end; entry != end;
       entry.increment(error))
    visit(entry->path());
}

/// A counter has one writer, so it needs no atomic addition.
void add_to(RankCounters::Counter& counter, std::uint64_t bytes) {
  counter.store(counter.load(std::memory_order_relaxed) + bytes, std::memory_order_relaxed);
}

}  // namespace

NodeRanks::NodeRanks(std::optional<unsigned> rank) : job_(name_of_job()) {
  struct stat status{};
  // The descriptor stays open, because the other ranks find the file through it.
  if (const int descriptor = create_counters_file(counters_file_name(job_)); descriptor >= 0) {
    descriptor_.resize(1);
    ::fstat(descriptor, &status);
    own_ = map_counters(descriptor, PROT_READ | PROT_WRITE);
  }
  if (!own_) own_ = std::make_shared<RankCounters>();
  own_->order = std::uint64_t{rank.value_or(0)} << 32U | static_cast<unsigned>(::getpid());
  own_->alive_at = steady_seconds();
  ranks_[status.st_ino] = own_;
  receivers_ = std::make_shared<NodeReceivers>(own_);
}

std::shared_ptr<transport::WaitingReceivers> NodeRanks::waiting_receivers() const {
  return receivers_;
}

void NodeRanks::add_send(const transport::Completion& send) noexcept {
  std::uint64_t rest = send.wire_bytes - send.repeated_bytes;
  for (std::size_t i = 0; i < kCauseCount; ++i) {
    add_to(own_->wire_bytes_by_cause[i], send.payloads[i]);
    rest -= send.payloads[i];
  }
  add_to(own_->wire_bytes_by_cause[index_of(Cause::resent)], send.repeated_bytes);
  add_to(own_->wire_bytes_by_cause[index_of(Cause::headers)], rest);
  add_to(own_->sent_bytes, send.bytes);
}

void NodeRanks::add_receive(const transport::Completion& receive) noexcept {
  add_to(own_->received_wire_bytes, receive.wire_bytes);
  add_to(own_->received_bytes, receive.bytes);
}

void NodeRanks::search() {
  visit_entries("/proc", [&](const std::filesystem::path& process) {
    struct stat status{};
    if (std::isdigit(static_cast<unsigned char>(process.filename().native().front())) != 0 &&
        ::stat(process.c_str(), &status) == 0 && status.st_uid == ::geteuid())
      map_counters_of(process);
  });
}

void NodeRanks::map_counters_of(const std::string& process) {
  const std::string wanted = "/memfd:" + counters_file_name(job_) + " (deleted)";
  const auto is_wanted = [&](const std::filesystem::path& link) {
    std::error_code error;
    return std::filesystem::read_symlink(link, error).native() == wanted;
  };
  visit_entries(process + "/fd", [&](const std::filesystem::path& link) {
    if (!is_wanted(link)) return;
    // NOLINTNEXTLINE(*-vararg)
    const int descriptor = ::open(link.c_str(), O_RDONLY | O_CLOEXEC | O_NONBLOCK | O_NOCTTY);
    if (descriptor < 0) return;
    // A forked data loader holds its rank's file too.
    struct stat status{};
    if (is_wanted(formatted("/proc/self/fd/{}", descriptor)) && is_sealed(descriptor) &&
        ::fstat(descriptor, &status) == 0 && status.st_size == sizeof(RankCounters) &&
        !ranks_.contains(status.st_ino)) {
      if (auto counters = map_counters(descriptor, PROT_READ)) {
        ranks_[status.st_ino] = counters;
        receivers_->include(std::move(counters));
      }
    }
    ::close(descriptor);
  });
}

NodeRecord NodeRanks::record(std::int64_t peak_history_bytes,
                             std::int64_t suggested_history_bytes) {
  if (own_->alive_at != 0) own_->alive_at = steady_seconds();
  own_->peak_history_bytes = peak_history_bytes;
  own_->suggested_history_bytes = suggested_history_bytes;
  receivers_->check_ranks(is_alive);
  NodeRecord node;
  node.job = job_;
  node.ranks = static_cast<int>(ranks_.size());
  for (const auto& [inode, rank] : ranks_) {
    node.total.sent_bytes += rank->sent_bytes;
    node.total.received_bytes += rank->received_bytes;
    node.total.received_wire_bytes += rank->received_wire_bytes;
    for (std::size_t i = 0; i < kCauseCount; ++i)
      node.total.wire_bytes_by_cause[i] += rank->wire_bytes_by_cause[i];
    node.peak_history_bytes += rank->peak_history_bytes;
    node.suggested_history_bytes =
        std::max(node.suggested_history_bytes, rank->suggested_history_bytes.load());
  }
  node.recent = recent_.update(node.total);
  return node;
}

bool NodeRanks::claim_report(const Totals& total) noexcept {
  for (const auto& [inode, rank] : ranks_) {
    if (is_alive(*rank) && rank->order < own_->order) return false;
    if (rank->printed_bytes >= message_bytes(total)) return false;
  }
  own_->printed_bytes = message_bytes(total);
  return true;
}

void NodeRanks::leave() noexcept { own_->alive_at = 0; }

}  // namespace gradwire::nccl
