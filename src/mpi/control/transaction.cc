#include "mpi/control/transaction.h"

#include <algorithm>

#include "base/formatted.h"
#include "mpi/transport/reserve.h"

namespace gradwire::mpi {
namespace {

constexpr std::uint64_t kFailedBit = 1;
/// A rank that expects no message looks for one only in every so many rounds, at first. Once its
/// wait is long, it looks in each, which lets MPI advance the program's own messages.
constexpr std::uint64_t kRoundsPerLook = 16;
constexpr std::uint64_t kRoundsOfShortWait = 256;

}  // namespace

Way Transaction::choose(std::uint64_t name, std::uint64_t bytes, bool may_be_whole, bool may_code) {
  if (!(may_be_whole || may_code) || !WayChoice::is_open(*context().communicator, bytes))
    return Way::fragments;
  const WayChoice::Kind kind(name, bytes, may_be_whole, may_code);
  WayChoice& choice = state_->choices.try_emplace(kind, kind).first->second;
  timed_ = {.choice = &choice, .way = choice.next()};
  stopwatch_.emplace(bytes);
  return timed_.way;
}

void Transaction::run(std::unique_ptr<Collective> collective, std::size_t id) {
  state_->running.push_back({.collective = collective.get(), .owned = nullptr, .id = id});
  state_->running.back().owned = std::move(collective);
  has_started_any_ = true;
}

void Transaction::run(Collective& collective) {
  state_->running.push_back({.collective = &collective, .owned = nullptr});
  has_started_any_ = true;
}

void Transaction::refuse(const Error& error) {
  end({.cause = Ending::Cause::arguments, .kind = error.kind(), .what = error.what()});
}

// --- the votes ---------------------------------------------------------------------------------

void Transaction::begin() {
  Context& shared = context();
  shared.is_confirmed = false;
  shared.is_whole = false;
  shared.tags = 0;
  shared.stats = &counters();
  phase_ = Phase::opening;
  Proposal proposal;
  std::optional<Error> refusal;
  try {
    proposal = propose();
  } catch (...) {
    refusal = current_error();
  }
  shared.signature = proposal.signature.value_or(0);
  const auto compared = [](std::optional<std::uint64_t> hash) {
    return hash ? ComparedHash::of(*hash) : ComparedHash();
  };
  const Ballot ballot{
      .call = compared(proposal.signature),
      .decisions = compared(proposal.decisions),
      .refuses = refusal ? 1U : 0U,
      .declines = proposal.declines ? 1U : 0U,
      .closing_words = proposal.closing_words,
      .leaver = proposal.leaves ? shared.communicator->rank() + 1 : 0,
      .stays = proposal.leaves ? 0U : 1U,
      .pace = state_->last.pace,
  };
  may_fail_ = proposal.closing_words > 0;
  if (std::exchange(state_->is_briefed, false)) {
    take_opening();
  } else {
    shared.ballots.cast(BallotBox::Rule::maximum, std::bit_cast<BallotWords>(ballot), slot_,
                        proposal.values);
  }
  refusal ? refuse(*refusal) : keep_reserve();
}

bool Transaction::open(ChannelState& state) {
  state_ = &state;
  const bool begins = phase_ == Phase::queued;
  if (begins) begin();
  BallotBox& ballots = context().ballots;
  if (phase_ != Phase::opening || !ballots.count()) return begins;
  state.opening = load<Ballot>(bytes_of(ballots.result()).data());
  state.attendance.slots.assign(ballots.slots().begin(), ballots.slots().end());
  if (state.opening.leaver != 0 && state.opening.stays != 0) {
    throw Broken(
        formatted("rank {} has finished without making this call, but all ranks must make it",
                  state.opening.leaver - 1));
  }
  // The leader sends its briefing even after a failure, because those ranks listen to nothing else.
  const bool leads = slot_ && state.attendance.leader() == context().communicator->rank();
  for (unsigned peer = 0; leads && peer < state.attendance.slots.size(); ++peer) {
    if (state.attendance.waits(peer))
      context().streams.send_whole(Tag::briefing,
                                   {.peer = peer, .bytes = *briefing_, .owner = briefing_});
  }
  take_opening();
  return true;
}

void Transaction::take_opening() {
  context().is_confirmed = state_->opening.is_confirmed();
  if (stopwatch_) stopwatch_->note_vote();
  is_declined_ = state_->opening.declines != 0;
  const bool closes = context().is_confirmed && state_->opening.closing_words > 0;
  phase_ = closes ? Phase::opened : Phase::closed;
  if (closes) state_->closing.assign(state_->opening.closing_words, 0);
}

bool Transaction::close() {
  BallotBox& ballots = context().ballots;
  const bool casts = phase_ == Phase::opened && ending_;
  if (casts) {
    if (ending_->cause != Ending::Cause::success) state_->closing[0] |= kFailedBit;
    ballots.cast(BallotBox::Rule::bitwise_or, state_->closing);
    phase_ = Phase::closing;
  }
  if (phase_ != Phase::closing || !ballots.count()) return casts;
  std::ranges::copy(ballots.result(), state_->closing.begin());
  if ((state_->closing[0] & kFailedBit) != 0) report();
  phase_ = Phase::closed;
  return true;
}

// --- the collectives ---------------------------------------------------------------------------

/// Until this rank has cast its closing ballot, no peer can be in the next transaction.
bool Transaction::receive() {
  Context& shared = context();
  bool moved = false;
  for (; const std::optional<Arrived> arrived = shared.streams.look_at_any(); moved = true) {
    if (arrived->tag == Tag::broadcast) {
      shared.streams.receive_piece(*arrived);
    } else if (arrived->tag == Tag::data) {
      shared.exchanges.receive(*arrived);
    } else {
      report();
      return true;
    }
  }
  return moved;
}

bool Transaction::work() {
  Context& shared = context();
  bool moved = may_fail_ && receive();
  if (ending_) return moved;
  const bool is_complete = supply();
  if (ending_) return true;
  moved |= std::exchange(has_started_any_, false);
  std::vector<ChannelState::Running>& running = state_->running;
  for (const ChannelState::Running& one : running)
    if (!one.collective->is_done()) moved |= one.collective->progress();
  moved |= shared.exchanges.progress(counters());
  if (!shared.is_confirmed) return moved;
  for (auto one = running.begin(); one != running.end();) {
    if (!one->collective->is_done()) {
      ++one;
      continue;
    }
    const std::size_t id = one->id;
    one = running.erase(one);
    finish(id);
    moved = true;
  }
  if (!is_complete || !running.empty()) return moved;
  if (may_fail_) conclude(state_->closing);
  end({});
  return true;
}

// --- the end -----------------------------------------------------------------------------------

/// Only the first call counts. What peers have under way to this rank is still taken.
void Transaction::end(Ending ending) {
  if (ending_) return;
  ending_ = std::move(ending);
  if (ending_->cause == Ending::Cause::success) return;
  context().posted.cancel();
  report();
}

void Transaction::report() {
  if (!report_) {
    release_reserve();
    report_.emplace(context(), formatted("{}\n{}", name(), describe()));
  }
  end({.cause = Ending::Cause::peer});
  if (report_ && !calls_roll_) report_->end(ending_.value_or(Ending()));
}

void Transaction::call_roll() {
  calls_roll_ = true;  // Some peers may be in their next call by now, so there is no way back.
  report();
}

std::string Transaction::awaited() const {
  const std::vector<unsigned> silent = report_ ? report_->silent() : std::vector<unsigned>();
  if (silent.empty()) return "a transfer, although all ranks have answered";
  return formatted("rank {} to {} this call", joined(silent, ", "),
                   is_opened() ? "finish" : "make or finish");
}

Task::Progress Transaction::settle() {
  Context& shared = context();
  ++shared.number;
  if (shared.communicator->shares_memory()) shared.communicator->memory().give_staging_back();
  const Timed last = std::exchange(state_->last, {});
  if (report_) {
    set_error(report_->verdict());
    state_->running.clear();
    shared.reset();
    state_->plans.clear();
    return Progress::over;
  }
  if (last.choice != nullptr) last.choice->learn(last.way, state_->opening.pace.byte_s());
  if (stopwatch_ && timed_.choice->count_call(timed_.way)) {
    timed_.pace = stopwatch_->pace();
    state_->last = timed_;
  }
  return Progress::over;
}

Task::Progress Transaction::progress(ChannelState& state) {
  if (stopwatch_) stopwatch_->enter(state.context.is_awaited);
  const Progress progress = advance(state);
  if (stopwatch_) stopwatch_->leave();
  return progress;
}

Task::Progress Transaction::advance(ChannelState& state) {
  bool moved = open(state);
  if (is_opened() && !context().is_confirmed && !report_) report();
  try {
    if (!ending_) moved |= work();
  } catch (const Broken&) {
    throw;
  } catch (...) {
    const Error error = current_error();
    // Without a closing vote, some peers may have returned by now.
    if (!may_fail_ || ending_) throw;
    end(ending_of(error));
    moved = true;
  }
  moved |= close();
  if (report_) moved |= report_->listen();
  if (phase_ == Phase::closed && ending_ && !calls_roll_ &&
      (report_ ? report_->is_complete() : context().streams.is_quiet()))
    return settle();
  idle_rounds_ = moved ? idle_rounds_ % kRoundsPerLook : idle_rounds_ + 1;
  const bool looks = idle_rounds_ % kRoundsPerLook == 0 || idle_rounds_ > kRoundsOfShortWait;
  if (!moved && !report_ && looks && FailureReport::is_due(context())) report();
  return moved ? Progress::some : Progress::none;
}

}  // namespace gradwire::mpi
