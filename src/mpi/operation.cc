// Steps of this rank, from its hello to its end.
#include "mpi/operation.h"

#include <algorithm>

#include "base/fail.h"
#include "exchange/protocol/messages.h"
#include "exchange/protocol/stats.h"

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
    : group_(group),
      call_(std::move(call)),
      streams_(group.comm, group.rank, group.world),
      peers_(group.world),
      words_(group.world),
      identities_(group.world, group.identity) {
  peers_[group.rank].ended = true;
}

bool Operation::progress(Plans& plans, std::uint32_t number) {
  try {
    return move(plans, number);
  } catch (const Broken&) {
    throw;
  } catch (const Error& error) {
    if (ended_) throw;
    end({Ending::Cause::own, error.kind(), error.what()});
  } catch (const std::exception& error) {  // memory
    if (ended_) throw;
    end({Ending::Cause::own, ErrorKind::limit, error.what()});
  }
  return true;
}

bool Operation::move(Plans& plans, std::uint32_t number) {
  const bool starts = !started_;
  if (starts) start();
  bool moved = starts;
  for (unsigned p = 0; p < group_.world; ++p) moved |= listen(p);
  if (!ended_ && multiplexer_ == nullptr) moved |= prepare(plans);
  if (!ended_ && multiplexer_ != nullptr) moved |= advance(number);
  const auto has_ended = [](const Peer& peer) { return peer.ended; };
  if (!ended_ || !streams_.is_quiet() || !std::ranges::all_of(peers_, has_ended)) return moved;
  error_ = judge(words_);
  over_ = true;
  return true;
}

/// The hello goes out before anything can fail, so that every stream has one.
void Operation::start() {
  started_ = true;
  std::string& hello = words_[group_.rank].hello;
  hello = call_.agreement();
  streams_.send_to_all(Tag::hello, with_identity(group_.identity, hello));
  if (call_.error) throw Error(*call_.error);
  check_place();
}

/// Routes depend on the nodes, so a communicator's first call waits for all hellos.
bool Operation::prepare(Plans& plans) {
  if (plans.identities().empty()) {
    if (std::ranges::any_of(words_, [](const Words& said) { return said.hello.empty(); }))
      return false;
    plans.locate(identities_);
  }
  identities_ = plans.identities();
  multiplexer_ = &plans.multiplexer(group_);
  if (call_.lossy == nullptr) buckets_ = &plans.find(call_, group_).buckets;
  return true;
}

/// The state of a lossy bucket is of one rank of so many.
void Operation::check_place() const {
  const LossyBucket* lossy = call_.lossy;
  if (lossy == nullptr || (lossy->rank() == group_.rank && lossy->world() == group_.world)) return;
  fail(ErrorKind::invalid_argument,
       "bucket: its state belongs to rank {} of {}, but this is rank {} of {}", lossy->rank(),
       lossy->world(), group_.rank, group_.world);
}

std::size_t Operation::exchanges() const noexcept {
  return call_.lossy == nullptr ? buckets_->size() : 1;
}

/// One step further, if that is possible.
bool Operation::advance(std::uint32_t number) {
  bool moved = transfer();
  for (const auto& [ticket, exchange] : running_)
    if (exchange->error()) throw Error(*exchange->error());
  while (std::optional<Segment> segment = multiplexer_->next_send()) {
    const bool in_fragments = group_.sends_fragments_to(identities_[segment->peer]);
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
  } else if (running_.empty()) {
    end({});
  } else {
    check_peers();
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

/// Says how this rank has ended. What peers have under way to it is still taken.
void Operation::end(Ending ending) {
  for (const auto& [ticket, exchange] : running_) add(stats_, exchange->stats());
  running_.clear();  // only after a failure, which drops the multiplexer too
  words_[group_.rank].ending = std::move(ending);
  ended_ = true;
  streams_.send_to_all(Tag::end, words_[group_.rank].ending.text());
}

void Operation::forget(Plans& plans) {
  plans.clear();
  if (call_.lossy != nullptr) call_.lossy->reset();
}

void Operation::abandon(const Error& error) {
  error_ = error;
  over_ = true;
  try {
    if (started_ && !ended_) end({Ending::Cause::own, error.kind(), error.what()});
  } catch (const Broken&) {
    // The peers will time out instead.
  }
}

std::string Operation::awaited() const {
  std::vector<unsigned> absent, unfinished;
  for (unsigned p = 0; p < group_.world; ++p) {
    if (words_[p].hello.empty()) absent.push_back(p);
    if (!peers_[p].ended) unfinished.push_back(p);
  }
  if (!absent.empty()) return formatted("rank {} to make this call", joined(absent, ", "));
  if (!unfinished.empty()) return formatted("rank {} to finish", joined(unfinished, ", "));
  return "the last transfers";
}

/// Takes what a peer has sent; the peer's window limits how much that is.
bool Operation::listen(unsigned peer) {
  bool moved = false;
  while (!peers_[peer].ended) {
    std::optional<Arrived>& next = peers_[peer].next;
    if (!next) next = streams_.look(peer);
    if (!next || !take(peer, *next)) break;
    next.reset();
    moved = true;
  }
  return moved;
}

bool Operation::take(unsigned peer, const Arrived& arrived) {
  if (arrived.tag == Tag::hello || arrived.tag == Tag::end) {
    const std::optional<std::string> text = streams_.receive_text(peer, arrived);
    if (!text) return false;
    arrived.tag == Tag::hello ? hear_hello(peer, *text) : hear_end(peer, *text);
  } else if (ended_) {
    streams_.discard(peer, arrived);
  } else if (multiplexer_ == nullptr) {
    return false;
  } else {
    streams_.receive(multiplexer_->post_receive(peer, arrived.bytes), arrived);
  }
  return true;
}

void Operation::hear_hello(unsigned peer, std::string text) {
  identities_[peer] = take_identity(text);
  words_[peer].hello = std::move(text);
  if (!ended_ && words_[peer].hello != words_[group_.rank].hello) end({Ending::Cause::peer});
}

void Operation::hear_end(unsigned peer, const std::string& text) {
  words_[peer].ending = Ending::parse(text);
  peers_[peer].ended = true;
  if (!ended_ && words_[peer].ending.cause != Ending::Cause::success) end({Ending::Cause::peer});
}

/// A peer that has ended sends no more.
void Operation::check_peers() {
  for (unsigned p = 0; p < group_.world; ++p) {
    if (peers_[p].ended && !streams_.is_receiving(p) && multiplexer_->expects(p))
      fail(ErrorKind::transport, "rank {} has ended before its last message", p);
  }
}

}  // namespace gradwire::mpi
