#include "nccl/reporting/node_ranks.h"

#include <algorithm>
#include <set>
#include <tuple>
#include <unistd.h>

#include "base/formatted.h"

namespace gradwire::nccl {

class NodeReceivers final : public transport::WaitingReceivers {
 public:
  explicit NodeReceivers(std::shared_ptr<RankCounters> own) : own_(std::move(own)) {}

  void add(int change) noexcept override { own_->waiting_receivers += change; }
  int count() const noexcept override {
    int sum = own_->waiting_receivers;
    for (const auto& other : std::span(others_).first(size_))
      sum += other.load()->waiting_receivers;
    return sum;
  }

  /// One thread at a time may call this, while others count.
  void set_ranks(const std::vector<std::shared_ptr<const RankCounters>>& ranks) {
    mapped_.insert(ranks.begin(), ranks.end());
    std::size_t size = 0;
    for (const auto& rank : ranks)
      if (rank != own_ && size < others_.size()) others_.at(size++) = rank.get();
    size_ = size;
  }

 private:
  std::shared_ptr<RankCounters> own_;
  std::array<std::atomic<const RankCounters*>, 128> others_{};
  std::atomic<std::size_t> size_ = 0;
  /// A thread may still be reading a rank that has been removed, so none is ever unmapped.
  std::set<std::shared_ptr<const RankCounters>> mapped_;
};

namespace {

constexpr std::uint64_t kNanosecondsPerSecond = 1'000'000'000;
/// A rank shows every second that it is alive.
constexpr std::uint64_t kAliveNanoseconds = 10 * kNanosecondsPerSecond;

std::uint64_t steady_nanoseconds() {
  return 1 + transport::Clock::now().time_since_epoch() / std::chrono::nanoseconds(1);
}

bool is_alive(const FoundRank& rank) {
  if (rank.counters->has_left || rank.counters->alive_at + kAliveNanoseconds < steady_nanoseconds())
    return false;
  // A rank that was killed may be replaced long before its silence shows.
  return !has_ended(rank.process);
}

/// Process ids alone are reused, and repeat in other containers.
std::string member_id(const RankCounters& rank) {
  return formatted("{}-{:x}", rank.process.load(), rank.started_at.load());
}

std::tuple<bool, unsigned, int> reporting_order(const RankCounters& rank) {
  return {rank.has_partial_totals, rank.rank, rank.process};
}

bool share_a_communicator(const RankCounters& first, const RankCounters& second) {
  return std::ranges::any_of(first.communicators, [&](std::uint64_t id) {
    return id != 0 && std::ranges::any_of(second.communicators,
                                          [&](std::uint64_t other) { return other == id; });
  });
}

/// A counter has one writer, so it needs no atomic addition.
void add_to(RankCounters::Counter& counter, std::uint64_t bytes) {
  counter.store(counter.load(std::memory_order_relaxed) + bytes, std::memory_order_relaxed);
}

}  // namespace

NodeRanks::NodeRanks(std::optional<unsigned> rank, std::span<const std::uint64_t> communicators)
    : job_(identify_job(!communicators.empty())), own_(share_counters(job_.key)) {
  if (!own_) own_ = std::make_shared<RankCounters>();
  const std::uint64_t now = steady_nanoseconds();
  own_->process = ::getpid();
  own_->rank = rank.value_or(0);
  for (const std::uint64_t id : communicators) add_communicator(id);
  if (job_.needs_shared_communicator) {
    own_->oldest_communicator =
        (now / kNanosecondsPerSecond) << 32U | static_cast<std::uint32_t>(communicators.front());
  }
  own_->alive_at = now;
  own_->started_at = now;
  ranks_[member_id(*own_)].counters = own_;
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
  for (std::size_t i = 0; i < kSavingCount; ++i)
    add_to(own_->saved_bytes[i], send.savings[static_cast<transport::Saving>(i)]);
}

void NodeRanks::add_receive(const transport::Completion& receive) noexcept {
  add_to(own_->received_wire_bytes, receive.wire_bytes);
  add_to(own_->received_bytes, receive.bytes);
}

// The first communicators usually span the job, and the latest ones include a restarted rank.
void NodeRanks::add_communicator(std::uint64_t id) noexcept {
  const std::size_t half = own_->communicators.size() / 2;
  own_->communicators[communicators_ < half ? communicators_ : half + communicators_ % half] = id;
  ++communicators_;
}

void NodeRanks::find_ranks() {
  const std::vector<FoundRank> found = find_shared_counters(job_.key);
  const auto belongs_to_job = [&](const FoundRank& rank) {
    return !job_.needs_shared_communicator || std::ranges::any_of(ranks_, [&](const auto& known) {
      return share_a_communicator(*known.second.counters, *rank.counters);
    });
  };
  // Each rank that joins can connect further ones to the job.
  for (std::size_t before = 0; before != ranks_.size();) {
    before = ranks_.size();
    for (const FoundRank& rank : found)
      if (belongs_to_job(rank)) ranks_.try_emplace(member_id(*rank.counters), rank);
  }
  compare_with_others();
}

std::size_t NodeRanks::live_ranks() const {
  return static_cast<std::size_t>(
      std::ranges::count_if(ranks_, [](const auto& each) { return is_alive(each.second); }));
}

void NodeRanks::compare_with_others() {
  std::vector<std::shared_ptr<const RankCounters>> live;
  std::uint64_t oldest = own_->oldest_communicator;
  for (const auto& [id, rank] : ranks_) {
    oldest = std::min(oldest, rank.counters->oldest_communicator.load());
    if (is_alive(rank)) live.push_back(rank.counters);
  }
  own_->oldest_communicator = oldest;
  own_->known_processes = ranks_.size();
  own_->has_partial_totals = std::ranges::any_of(
      live, [&](const auto& rank) { return rank->known_processes > ranks_.size(); });
  // A rank that was killed leaves its count of waiting receivers behind.
  receivers_->set_ranks(live);
}

bool NodeRanks::has_successor(const RankCounters& ended) const {
  return std::ranges::any_of(ranks_, [&](const auto& each) {
    const RankCounters& other = *each.second.counters;
    return other.rank == ended.rank && other.started_at > ended.alive_at;
  });
}

Totals NodeRanks::add_up() const {
  Totals total;
  for (const auto& [id, found] : ranks_) {
    const RankCounters& rank = *found.counters;
    total.received_bytes += rank.received_bytes;
    total.received_wire_bytes += rank.received_wire_bytes;
    for (std::size_t i = 0; i < kCauseCount; ++i)
      total.wire_bytes_by_cause[i] += rank.wire_bytes_by_cause[i];
    for (std::size_t i = 0; i < kSavingCount; ++i)
      total.savings[static_cast<transport::Saving>(i)] += rank.saved_bytes[i];
  }
  // Each of NCCL's bytes was either saved or sent. A counter of their own would disagree with the
  // others whenever a rank is in the middle of add_send().
  total.sent_bytes = saved_bytes(total) + wire_bytes(total) - overhead_bytes(total);
  return total;
}

NodeRecord NodeRanks::record(std::int64_t peak_history_bytes,
                             std::int64_t suggested_history_bytes) {
  own_->alive_at = steady_nanoseconds();
  own_->peak_history_bytes = peak_history_bytes;
  own_->suggested_history_bytes = suggested_history_bytes;
  compare_with_others();
  NodeRecord node;
  node.job = formatted("{:016x}", job_.key ^ (own_->oldest_communicator << 32U));
  node.launcher = job_.launcher;
  for (const auto& [id, found] : ranks_) {
    const RankCounters& rank = *found.counters;
    if (found.counters == own_ || is_alive(found)) {
      node.members.push_back(id);
    } else if (has_successor(rank)) {
      continue;
    }
    ++node.ranks;
    node.peak_history_bytes += rank.peak_history_bytes;
    node.suggested_history_bytes =
        std::max(node.suggested_history_bytes, rank.suggested_history_bytes.load());
  }
  node.total = add_up();
  node.recent = recent_.update(node.total);
  return node;
}

bool NodeRanks::claim_report(const Totals& total) noexcept {
  const std::uint64_t mark = 1 + message_bytes(total);  // A report of no traffic also counts.
  for (const auto& [id, rank] : ranks_) {
    if (reporting_order(*rank.counters) < reporting_order(*own_) && is_alive(rank)) return false;
    if (rank.counters->printed_bytes >= mark) return false;
  }
  own_->printed_bytes = mark;
  return true;
}

void NodeRanks::leave() noexcept { own_->has_left = true; }

}  // namespace gradwire::nccl
