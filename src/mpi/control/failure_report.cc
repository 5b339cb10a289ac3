#include "mpi/control/failure_report.h"

#include <algorithm>

#include "base/formatted.h"

namespace gradwire::mpi {
namespace {

/// A peer that has finished a transaction may fail in the next one while this rank still waits.
Tag hello_tag(const Context& context) {
  return context.number % 2 == 0 ? Tag::hello : Tag::odd_hello;
}

}  // namespace

FailureReport::FailureReport(Context& context, std::string hello)
    : context_(&context),
      words_(context.communicator->world()),
      posted_(context.communicator->world()) {
  context.streams.send_to_all(hello_tag(context), hello);
  words_[context.communicator->rank()].hello = std::move(hello);
}

bool FailureReport::is_due(const Context& context) {
  return context.streams.look_at_any(hello_tag(context)) ||
         context.streams.look_at_any(Tag::abandoned);
}

void FailureReport::abandon(Context& context, ErrorKind kind, const std::string& reason) {
  context.posted.cancel();
  const Ending ending{.cause = Ending::Cause::own, .kind = kind, .what = reason};
  context.streams.send_to_all(Tag::abandoned, ending.text());
}

std::optional<Error> FailureReport::read_abandonment(Context& context, const Arrived& arrived) {
  const std::optional<std::string> text = context.streams.receive_text(arrived);
  if (!text) return std::nullopt;
  const Ending ending = Ending::parse(*text);
  return Error(ending.kind, formatted("rank {}: {}", arrived.peer, ending.what));
}

void FailureReport::end(const Ending& ending) {
  const unsigned rank = context_->communicator->rank();
  if (posted_[rank]) return;
  posted_[rank] = 0;
  words_[rank].ending = Ending::parse(ending.text());
  for (unsigned peer = 0; peer < words_.size(); ++peer) {
    if (peer == rank) continue;
    Bytes count;
    ByteWriter(count).u64(context_->posted.sent_to(peer));
    context_->streams.send_text(peer, Tag::end,
                                std::string(count.begin(), count.end()) + ending.text());
  }
}

bool FailureReport::listen() {
  bool moved = false;
  for (unsigned peer = 0; peer < words_.size(); ++peer)
    if (peer != context_->communicator->rank()) moved |= listen_to(peer);
  return moved;
}

bool FailureReport::listen_to(unsigned peer) {
  Streams& streams = context_->streams;
  bool moved = false;
  for (; !posted_[peer]; moved = true) {
    const auto begun = texts_.find(peer);
    const std::optional<Arrived> arrived =
        begun != texts_.end() ? begun->second : streams.look(peer);
    if (!arrived) break;
    if (arrived->tag == Tag::data || arrived->tag == Tag::broadcast) {
      if (!streams.discard(*arrived)) break;
      continue;
    }
    texts_.emplace(peer, *arrived);
    if (arrived->tag == Tag::abandoned) {
      if (const auto error = read_abandonment(*context_, *arrived)) throw Broken(error->what());
      break;
    }
    std::optional<std::string> text = streams.receive_text(*arrived);
    if (!text) break;
    texts_.erase(peer);
    if (arrived->tag == Tag::end) {
      posted_[peer] = ByteReader(bytes_of(*text)).u64("posted messages");
      words_[peer].ending = Ending::parse(text->substr(sizeof(std::uint64_t)));
    } else {
      words_[peer].hello = std::move(*text);
    }
  }
  return moved;
}

bool FailureReport::is_complete() {
  for (; drained_ < posted_.size(); ++drained_) {
    const std::optional<std::uint64_t> count = posted_[drained_];
    if (!count || !context_->posted.drain(drained_, *count)) return false;
  }
  return context_->posted.close_all() && context_->streams.is_quiet();
}

Error FailureReport::verdict() const {
  // The ranks may have made different calls, so all take the name from rank 0.
  const std::string& hello = words_[0].hello;
  return judge(words_, hello.substr(0, hello.find('\n')));
}

std::vector<unsigned> FailureReport::silent() const {
  std::vector<unsigned> ranks;
  for (unsigned peer = 0; peer < words_.size(); ++peer)
    if (words_[peer].hello.empty()) ranks.push_back(peer);
  return ranks;
}

}  // namespace gradwire::mpi
