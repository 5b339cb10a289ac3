#include "traces/simulation.h"

#include <algorithm>
#include <ctime>
#include <stdexcept>
#include <unordered_map>

#include "nccl/history/settings.h"
#include "traces/oracle.h"

namespace gradwire::traces {
namespace {

using namespace nccl::history;

constexpr std::uint32_t kPieceBlocks = 8, kMessageBlocks = 32;
/// The receiver's answers take this many messages.
constexpr std::uint64_t kAnswerDelay = 4;

double cpu_seconds() {
  timespec time{};
  ::clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  return static_cast<double>(time.tv_sec) + 1e-9 * static_cast<double>(time.tv_nsec);
}

class SimulatedConnection final : private Planner::Host {
 public:
  SimulatedConnection(Footprint budget, bool measures_time)
      : budget_(budget), measures_time_(measures_time) {}

  void run(const Step& step, Result& result) {
    step_ = {};
    for (const Transfer& transfer : step.transfers) {
      for (std::uint32_t first = 0; first < transfer.blocks; first += kMessageBlocks) {
        const double start = measures_time_ ? cpu_seconds() : 0;
        send_message(transfer, first, std::min(first + kMessageBlocks, transfer.blocks));
        if (measures_time_)
          result.longest_message_s = std::max(result.longest_message_s, cpu_seconds() - start);
      }
    }
    for (unsigned second = 0; second <= step.idle_seconds; ++second) pass_second();
    result.steps.push_back(step_);
    result.index_bytes = std::max(result.index_bytes, planner_.index_bytes());
  }

 private:
  struct Content {
    const Transfer* transfer = nullptr;
    std::uint32_t block = 0;
  };
  struct Answer {
    std::uint64_t due;
    std::uint32_t segment;
  };

  bool reserve(std::int64_t bytes) override {
    if (held_.sender + bytes > budget_.sender) return false;
    held_.sender += bytes;
    return true;
  }
  bool allocate_copies(std::uint32_t /*segment*/) override { return reserve(kSegmentBytes); }
  void free_copies(std::uint32_t /*segment*/) override { held_.sender -= kSegmentBytes; }
  void release(std::uint32_t segment, std::uint64_t /*messages*/) override {
    const auto node = segments_.extract(segment);
    if (node && !node.mapped().empty()) held_.receiver -= kSegmentBytes;
  }

  void pass_second() {
    const bool has_expired = idle_.has_expired({
        .elapsed = std::chrono::seconds(1),
        .traffic_bytes = planner_.traffic_bytes(),
        .stored_bytes = planner_.stored_bytes(),
    });
    while (has_expired && planner_.segments() > 0) planner_.release_one();
  }

  void send_message(const Transfer& transfer, std::uint32_t first, std::uint32_t end) {
    for (; !answers_.empty() && answers_.front().due <= message_; answers_.pop_front())
      planner_.on_dropped(answers_.front().segment, true);
    PieceCursor cursor;
    for (std::uint32_t block = first; block < end; ++block) {
      if (block % kPieceBlocks == 0)
        cursor = {.message = message_, .offset = (block - first) * kBlockBytes};
      cursor.remaining_bytes =
          (std::min(block | (kPieceBlocks - 1), end - 1) - block) * kBlockBytes;
      step_.bytes += kBlockBytes;
      step_.sent += kBlockBytes * send_block(transfer, block, cursor);
    }
    ++message_;
    const auto raise = [](Footprint& peak, const Footprint& now) {
      peak.sender = std::max(peak.sender, now.sender);
      peak.receiver = std::max(peak.receiver, now.receiver);
    };
    raise(step_.peak, held_);
    raise(step_.demand, planner_.demand());
  }

  /// Returns the block's size fraction.
  double send_block(const Transfer& transfer, std::uint32_t block, PieceCursor& cursor) {
    const double whole = size_fraction(transfer, nullptr);
    if (cursor.skips_rest) return whole;
    const Plan plan = planner_.plan(fingerprint(transfer, block), cursor);
    if (plan.action == Plan::Action::send) return whole;
    if (plan.needed_messages > message_) throw std::logic_error("a message waits for itself");
    const Content before = exchange(plan.slot, {.transfer = &transfer, .block = block});
    // The sender has not learned yet that the segment was refused, so it has to repeat the block.
    if (plan.action != Plan::Action::store && segments_.at(plan.slot.segment).empty()) {
      if (plan.action == Plan::Action::send_delta) planner_.finish(plan, 0, true);
      return whole;
    }
    double fraction = whole;
    if (plan.action != Plan::Action::store) {
      if (before.transfer == nullptr) throw std::logic_error("an empty slot is read");
      if (before.block == block) fraction = size_fraction(transfer, before.transfer);
    }
    if (plan.action == Plan::Action::refer) {
      if (fraction == whole || before.transfer->drift != transfer.drift)
        throw std::logic_error("a reference names another block");
      step_.as_references += kBlockBytes;
    } else {
      if (fraction < whole) step_.as_deltas += kBlockBytes;
      planner_.finish(plan, 0, fraction < whole);
    }
    return fraction;
  }

  Content exchange(Slot slot, Content content) {
    const auto [segment, is_new] = segments_.try_emplace(slot.segment);
    std::vector<Content>& contents = segment->second;
    if (is_new) {
      const bool fits = held_.receiver + kSegmentBytes <= budget_.receiver;
      if (fits) contents.resize(kSegmentBytes / kBlockBytes);
      if (fits) held_.receiver += kSegmentBytes;
      if (!fits) answers_.push_back({.due = message_ + kAnswerDelay, .segment = slot.segment});
    }
    if (contents.empty()) return {};
    return std::exchange(contents.at(slot.page / pages_for(kBlockBytes)), content);
  }

  Footprint budget_, held_;
  bool measures_time_;
  /// Segment numbers wrap after 5 segments, and the traffic after 4.3 GB.
  Planner planner_{*this, UINT64_MAX - UINT32_MAX - 6};
  IdlePolicy idle_{Settings().lifetime};
  std::uint64_t message_ = UINT32_MAX - 1000;
  std::unordered_map<std::uint32_t, std::vector<Content>> segments_;
  std::deque<Answer> answers_;
  StepResult step_;
};

}  // namespace

Result simulate(const Job& job, Footprint budget, bool measures_time) {
  const std::vector<Step> trace = make_trace(job);
  Result result;
  SimulatedConnection connection(budget, measures_time);
  for (const Step& step : trace) connection.run(step, result);

  result.recurring_bytes = recurring_bytes(job);
  const auto weights = static_cast<double>(result.recurring_bytes);
  const auto raise = [&](double& ratio, const Footprint& bytes) {
    ratio = std::max(ratio, static_cast<double>(std::max(bytes.sender, bytes.receiver)) / weights);
  };
  for (std::size_t i = 0; i < trace.size(); ++i) {
    raise(result.peak_memory, result.steps[i].peak);
    raise(result.demand, result.steps[i].demand);
    if (trace[i].model_age >= kStepsToEvict || i + 1 == trace.size())
      raise(result.memory, result.steps[i].peak);
  }
  const auto oracle = oracle_bytes(trace, static_cast<std::uint64_t>(result.peak_memory * weights));
  double sent = 0;
  double least = 0;
  for (std::size_t i = 0; i < trace.size(); ++i) {
    if (trace[i].model_age < kWarmUpSteps) continue;
    sent += result.steps[i].sent;
    least += oracle[i];
  }
  result.over_oracle = sent / least;
  return result;
}

}  // namespace gradwire::traces
