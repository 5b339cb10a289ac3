// Steps of this rank, from its start to its end.
#include "mpi/operation.h"

#include <algorithm>

#include "base/fail.h"
#include "exchange/protocol/messages.h"
#include "exchange/protocol/stats.h"
#include "mpi/reserve.h"

namespace gradwire::mpi {
namespace {

void add(ExchangeStats& total, const ExchangeStats& stats) {
  exchange::add(total.to_owners, stats.to_owners);
  exchange::add(total.from_owners, stats.from_owners);
  exchange::add(total.inside_nodes, stats.inside_nodes);
  total.between_nodes += stats.between_nodes;
  total.groups.resize(std::max(total.groups.size(), stats.groups.size()));
  for (std::size_t k = 0; k < stats.groups.size(); ++k) {
    total.groups[k].original += stats.groups[k].original;
    total.groups[k].payload += stats.groups[k].payload;
  }
  total.lossy.elements += stats.lossy.elements;
  total.lossy.asked += stats.lossy.asked;
  total.lossy.selected += stats.lossy.selected;
  total.lossy.index += stats.lossy.index;
  total.lossy.values += stats.lossy.values;
  total.lossy.frames += stats.lossy.frames;
  total.lossy.exact += stats.lossy.exact;
  total.encode_s += stats.encode_s;
  total.decode_s += stats.decode_s;
}

bool gathers(Route route, unsigned world) {
  return route == Route::gather_merge || (route == Route::automatic && world == 2);
}

}  // namespace

Operation::Operation(const Group& group, Call call)
    : group_(group), call_(std::move(call)), streams_(group.comm, group.rank, group.world) {
  if (call_.slot) attendance_.slots.reserve(group.world);
}

bool Operation::progress(Plans& plans, std::uint32_t number) {
  const bool starts = !agreement_;
  if (starts) start(plans, number);
  try {
    return move(plans, number) || starts;
  } catch (const Broken&) {
    throw;
  } catch (const Error& error) {
    if (ended_) throw;
    if (error.kind() == ErrorKind::limit) release_reserve();
    end(ending_of(error));
  } catch (const std::exception& error) {  // memory
    release_reserve();
    if (ended_) throw;
    end({Ending::Cause::own, ErrorKind::limit, error.what()});
  }
  return true;
}

bool Operation::move(Plans& plans, std::uint32_t number) {
  bool moved = agreement_->count_votes();
  if (attendance_.slots.empty()) take_attendance();
  if (agreement_->is_open()) return await_briefing() || moved;
  if (!ended_ && multiplexer_ == nullptr) moved |= prepare(plans);
  moved |= listen();
  if (!ended_ && multiplexer_ != nullptr) moved |= advance(plans, number);
  if (!agreement_->is_settled() || !streams_.is_quiet()) return moved;
  error_ = agreement_->verdict();
  over_ = true;
  return true;
}

void Operation::start(Plans& plans, std::uint32_t number) {
  try {
    agreement_.emplace(group_, streams_, plans, number, call_.describe(), call_.slot);
  } catch (const std::bad_alloc&) {
    call_.error = current_error();
    agreement_.emplace(group_, streams_, plans, number, call_.describe(), call_.slot);
  }
  if (!agreement_->is_open()) refuse();
  if (!ended_) keep_reserve();
}

void Operation::refuse() {
  if (const std::optional<Error> error = refusal())
    end({Ending::Cause::arguments, error->kind(), error->what()});
}

bool Operation::await_briefing() {
  if (attendance().slots.empty()) return false;
  if (resolved_ || !attendance().leader()) {
    if (resolved_) call_ = std::move(*resolved_);
    agreement_->resolve(call_.describe());
    refuse();
    return true;
  }
  if (briefing_) return false;
  if (!arrived_briefing_) arrived_briefing_ = streams_.look_at_any(Tag::briefing);
  if (arrived_briefing_) briefing_ = streams_.receive_text(*arrived_briefing_);
  return briefing_.has_value();
}

/// The leader sends its briefing even after a failure, because those ranks listen to nothing else.
void Operation::take_attendance() {
  const std::span<const std::uint64_t> slots = agreement_->slots();
  attendance_.slots.assign(slots.begin(), slots.end());
  if (attendance().leader() != group_.rank) return;
  for (unsigned peer = 0; peer < slots.size(); ++peer) {
    if (slots[peer] != Attendance::kWaits) continue;
    streams_.send_whole(Tag::briefing,
                        {.peer = peer, .bytes = *call_.briefing, .owner = call_.briefing});
  }
}

/// Routes depend on the nodes, so a communicator's first call waits until they are known.
bool Operation::prepare(Plans& plans) {
  if (plans.identities().empty()) return false;
  if (call_.parcel) relay_.emplace(group_, streams_, *call_.parcel);
  if (call_.settings && !relay_) {
    end({});
    return true;
  }
  multiplexer_ = &plans.multiplexer(group_);
  if (call_.lossy == nullptr && !call_.settings) buckets_ = &plans.find(call_, group_).buckets;
  return true;
}

/// The state of a lossy bucket is of one rank of so many.
std::optional<Error> Operation::refusal() const {
  const LossyBucket* lossy = call_.lossy;
  if (call_.error || lossy == nullptr) return call_.error;
  if (lossy->group_rank() == group_.rank && lossy->group_world() == group_.world)
    return std::nullopt;
  return Error(ErrorKind::invalid_argument,
               formatted("bucket: its state belongs to rank {} of {}, but this is rank {} of {}",
                         lossy->group_rank(), lossy->group_world(), group_.rank, group_.world));
}

/// In a local group a rank compresses the sum of its node, so it cannot tell whose gradient is bad.
Ending Operation::ending_of(const Error& error) const {
  const LossyBucket* lossy = call_.lossy;
  const bool has_nodes = lossy != nullptr && lossy->world() != lossy->group_world();
  if (!has_nodes || error.kind() != ErrorKind::invalid_argument)
    return {Ending::Cause::own, error.kind(), error.what()};
  return {Ending::Cause::node, error.kind(), formatted("node {}: {}", lossy->rank(), error.what())};
}

std::size_t Operation::exchanges() const noexcept {
  if (call_.settings) return 0;
  return call_.lossy == nullptr ? buckets_->size() : 1;
}

/// One step further, if that is possible.
bool Operation::advance(const Plans& plans, std::uint32_t number) {
  // Rank 0 need not wait for the vote to know that it leads.
  const bool leads = group_.rank == 0 && call_.slot >= Attendance::kActive;
  bool moved = relay_ && relay_->progress(leads ? std::optional(0U) : attendance().leader());
  moved |= transfer();
  for (const auto& [ticket, exchange] : running_)
    if (exchange->error()) throw Error(*exchange->error());
  while (std::optional<Segment> segment = multiplexer_->next_send()) {
    const bool in_fragments = group_.sends_fragments_to(plans.identities()[segment->peer]);
    streams_.send(std::move(*segment), in_fragments);
  }
  while (const std::optional<std::uint32_t> ticket = multiplexer_->next_finished()) {
    add(stats_, running_.at(*ticket)->stats());
    running_.erase(*ticket);
    moved = true;
  }
  if (moved) return true;
  if (bucket_ < exchanges() && multiplexer_->has_room()) {
    begin_exchange(number);
  } else if (running_.empty() && (!relay_ || relay_->is_done())) {
    end({});
  } else {
    return false;
  }
  return true;
}

bool Operation::transfer() {
  for (unsigned p = 0; p < group_.world; ++p) {
    while (streams_.take_sent(p)) multiplexer_->sent(p);
    while (streams_.take_received(p)) multiplexer_->received(p);
  }
  return multiplexer_->progress();
}

void Operation::begin_exchange(std::uint32_t number) {
  std::unique_ptr<Exchange> exchange;
  if (call_.lossy != nullptr) {
    exchange = call_.lossy->reduce(call_.data, number, call_.facts);
  } else {
    ExchangeBucket& bucket = (*buckets_)[bucket_];
    const auto data = call_.data.subspan(element_, static_cast<std::size_t>(bucket.bytes()));
    element_ += data.size();
    exchange = gathers(call_.options.route, group_.world) ? bucket.gather_merge(data, number)
                                                          : bucket.two_shot(data, number);
    dynamic_cast<exchange::TurnExchange&>(*exchange).request_threads(call_.parallel_pieces());
  }
  ++bucket_;
  const std::uint32_t ticket = multiplexer_->start(*exchange);
  running_.emplace(ticket, std::move(exchange));
}

void Operation::stop() {
  for (const auto& [ticket, exchange] : running_) add(stats_, exchange->stats());
  running_.clear();  // only after a failure, which drops the multiplexer too
  ended_ = true;
}

/// Says how this rank has ended. What peers have under way to it is still taken.
void Operation::end(Ending ending) {
  const bool has_flags = call_.flags && ending.cause == Ending::Cause::success;
  const std::uint32_t flags = has_flags ? call_.flags() : 0;
  stop();
  agreement_->end(std::move(ending), flags);
}

void Operation::forget(Plans& plans) {
  plans.clear();
  if (call_.lossy != nullptr) call_.lossy->reset();
}

void Operation::abandon(const Error& error, const std::string& reason) {
  error_ = error;
  over_ = true;
  stop();
  try {
    if (agreement_) agreement_->abandon(reason);
  } catch (const Broken&) {
    // The peers will time out instead.
  }
}

bool Operation::listen() {
  bool moved = false;
  if (!agreement_->is_talking()) {
    // Once this rank has voted on the outcome, any data belongs to the next call.
    const bool takes_data = !ended_ && multiplexer_ != nullptr;
    if (takes_data) moved = receive_data();
    if (!takes_data && !agreement_->is_settled()) moved = agreement_->look_for_hello();
    if (!agreement_->is_talking()) return moved;
  }
  if (!ended_) end({Ending::Cause::peer});
  for (unsigned peer = 0; peer < group_.world; ++peer)
    if (peer != group_.rank) moved |= drain(peer);
  return moved;
}

/// Takes what the peers have sent; their windows limit how much that is.
bool Operation::receive_data() {
  bool moved = false;
  while (const std::optional<Arrived> arrived = streams_.look_at_any()) {
    moved = true;
    if (arrived->tag == Tag::parcel && relay_) {
      streams_.receive_piece(*arrived);
      continue;
    }
    if (arrived->tag != Tag::data) {
      agreement_->talk();
      break;
    }
    streams_.receive(multiplexer_->post_receive(arrived->peer, arrived->bytes), *arrived);
  }
  return moved;
}

/// After a failure, takes a peer's stream up to its end.
bool Operation::drain(unsigned peer) {
  bool moved = false;
  for (; !agreement_->has_ended(peer); moved = true) {
    const auto begun = texts_.find(peer);
    const std::optional<Arrived> arrived =
        begun != texts_.end() ? begun->second : streams_.look(peer);
    if (!arrived) break;
    if (arrived->tag == Tag::data || arrived->tag == Tag::parcel) {
      if (!streams_.discard(*arrived)) break;
      continue;
    }
    texts_.emplace(peer, *arrived);
    std::optional<std::string> text = streams_.receive_text(*arrived);
    if (!text) break;
    texts_.erase(peer);
    agreement_->hear(peer, arrived->tag, std::move(*text));
  }
  return moved;
}

}  // namespace gradwire::mpi
