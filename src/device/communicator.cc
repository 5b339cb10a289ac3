#include "device/communicator.h"

#include <algorithm>
#include <thread>

#include "base/environment.h"
#include "base/fail.h"
#include "base/never_destroyed.h"
#include "gradwire/nodes.h"

namespace gradwire::device {
namespace {

using cuda::detail::Collective;
using cuda::detail::Reduction;

/// Below this, the wait for the stream takes longer than the bytes that coding saves.
constexpr std::size_t kLeastCodedBytes = std::size_t{256} << 10U;
/// A program whose counts keep changing must not fill the memory with their forecasts.
constexpr std::size_t kMostSeries = 4096;

/// What the ranks tell each other at set-up.
struct Introduction {
  NodeIdentity identity;
  u64 has_come = 0;
  std::array<char, 224> problem{};
};

cuda::detail::Call part_of(cuda::detail::Call call, Collective collective, Address send,
                           Address receive, std::size_t count) {
  call.collective = collective;
  call.send = pointer_to(send);
  call.receive = pointer_to(receive);
  call.count = count;
  return call;
}

/// NCCL's group belongs to the thread, so it must be ended even if a call in it fails.
template <class Calls>
void in_group(const cuda::detail::Nccl& nccl, const Calls& calls) {
  nccl.group_start();
  try {
    calls();
  } catch (const Error&) {
    nccl.group_end();
    throw;
  }
  nccl.group_end();
}

}  // namespace

Communicator& Communicator::of(cuda::detail::Handle handle) {
  std::unique_ptr<Communicator>& entry = entry_of(handle.communicator);
  if (!entry || !entry->all_->is_original())
    entry = std::make_unique<Communicator>(handle.wrap(handle.communicator));
  return *entry;
}

std::unique_ptr<Communicator>& Communicator::entry_of(void* communicator) {
  static std::mutex mutex;
  static NeverDestroyed<std::map<void*, std::unique_ptr<Communicator>>> entries;
  const std::scoped_lock lock(mutex);
  return (*entries)[communicator];
}

Communicator::~Communicator() {
  if (workspace_) workspace_->move_to(nullptr);  // The program may have destroyed its stream.
  if (numbers_) numbers_->move_to(nullptr);
  if (node_) node_->abort();
}

void Communicator::release() {
  if (node_) std::exchange(node_, nullptr)->destroy();
}

bool Communicator::codes(const Call& call) {
  const auto shards =
      static_cast<std::size_t>(call.collective == Collective::all_reduce ? 1 : all_->size());
  if (call.count * shards * element_size(call.dtype) < kLeastCodedBytes) return false;
  if (!is_set_up_ && is_disabled()) stats_.why_plain = "GRADWIRE_DISABLE is set";
  if (!stats_.why_plain.empty()) return false;
  // A graph would replay one capacity, and nobody would look whether the messages have fitted.
  if (device_ == nullptr) device_ = &gpu_memory(all_->gpu());
  if (device_->is_capturing(call.stream)) return false;
  if (!is_set_up_) stats_.why_plain = set_up(call.stream);
  is_set_up_ = true;
  return stats_.why_plain.empty();
}

/// Returns why the ranks cannot code, which is the same on all of them.
std::string Communicator::set_up(Stream stream) {
  const auto size = static_cast<std::size_t>(all_->size());
  const auto rank = static_cast<u32>(all_->rank());
  stream_ = stream;
  std::vector<Introduction> ranks(size);
  ranks[rank] = {.identity = node_identity(), .has_come = 1, .problem = {}};
  try {
    open_gpu(all_->gpu(), stream);
  } catch (const Error& error) {
    std::string_view(error.what()).copy(ranks[rank].problem.data(), ranks[rank].problem.size() - 1);
  }
  // It outlives a failure, after which NCCL may yet write to it.
  const DeviceBuffer& table = workspace_.emplace(*device_, size * sizeof(Introduction), stream);
  device_->copy(table.address(), address_of(ranks.data()), table.size(), stream);
  all_->run({
      .collective = Collective::all_gather,
      .send = pointer_to(table.address() + rank * sizeof(Introduction)),
      .receive = pointer_to(table.address()),
      .count = sizeof(Introduction) / sizeof(float),
      .dtype = DType::f32,
      .reduction = Reduction::sum,
      .stream = static_cast<CUstream_st*>(stream),
  });
  wait();
  device_->copy(address_of(ranks.data()), table.address(), table.size(), stream);
  device_->wait(stream);

  std::vector<NodeIdentity> identities;
  for (const Introduction& each : ranks) {
    if (each.has_come == 0)
      fail(ErrorKind::invalid_argument, "gradwire::cuda cannot be called inside ncclGroupStart");
    if (each.problem[0] != 0)
      return formatted("rank {}: {}", identities.size(), each.problem.data());
    identities.push_back(each.identity);
  }
  workspace_.reset();
  has_kernels_ = true;
  const std::vector<u32> nodes = find_nodes(identities);
  nodes_ = std::ranges::max(nodes) + 1;
  const u32 node_size = static_cast<u32>(size) / nodes_;
  if (nodes_ == 1) return "all ranks are on one node";
  if (nodes_ > kMostParties) return formatted("there are more than {} nodes", kMostParties);
  for (u32 each = 0; each < size; ++each) {
    if (nodes[each] != each / node_size) return "the nodes are not equal runs of ranks";
  }
  node_size_ = node_size;
  node_index_ = nodes[rank];
  position_ = rank % node_size_;
  if (node_size_ > 1) node_ = all_->split(static_cast<int>(node_index_));
  return "";
}

bool Communicator::run(const std::optional<Call>& call) {
  const bool is_coded_call = call && codes(*call);
  ++(is_coded_call ? stats_.coded_calls : stats_.plain_calls);
  if (!is_coded_call) return false;
  if (has_failed_) fail(ErrorKind::transport, "gradwire::cuda: this communicator has failed");
  if (call->send == nullptr || call->receive == nullptr)
    fail(ErrorKind::invalid_argument, "gradwire::cuda: a buffer is null");
  if (call->stream != stream_) finish();  // The workspace serves one stream at a time.
  stream_ = call->stream;
  if (open_.empty() && series_.size() > kMostSeries) series_.clear();
  Series& series = series_of(*call);
  try {
    OpenCall& open = open_.emplace_back();
    open.call = *call;
    queue(open.exchange.emplace(*device_, series, sum_in_node(open)));
  } catch (...) {
    open_.pop_back();
    throw;
  }
  if (!is_overlapping_) finish();
  return true;
}

Series& Communicator::series_of(const Call& call) {
  const auto earlier = std::ranges::count_if(open_, [&](const OpenCall& open) {
    return open.call.collective == call.collective && open.call.count == call.count &&
           open.call.dtype == call.dtype;
  });
  return series_[{call.collective, call.dtype, call.count, earlier}];
}

/// Queues what precedes the exchange between the nodes, and describes that.
Request Communicator::sum_in_node(OpenCall& open) {
  const Call& call = open.call;
  const std::size_t width = element_size(call.dtype);
  const Address send = address_of(call.send);
  const Address receive = address_of(call.receive);
  Request request{
      .dtype = call.dtype,
      .input = send,
      .output = receive,
      .count = call.count,
      .stride = call.count,
      .party = node_index_,
      .parties = nodes_,
      .number = exchanges_++,
  };
  // In f16, the nodes' sum could overflow where their mean does not.
  if (call.reduction == Reduction::average)
    (call.dtype == DType::f16 ? request.rule.before : request.rule.after) =
        1.0F / static_cast<float>(nodes_);

  if (call.collective == Collective::all_gather) {
    request.operation = Operation::all_gather;
    request.output += position_ * call.count * width;
    request.stride *= node_size_;
    const Address own = request.output + node_index_ * request.stride * width;
    if (own != send) device_->copy(own, send, call.count * width, stream_);
  } else if (call.collective == Collective::reduce_scatter) {
    request.operation = Operation::reduce_scatter;
    if (!node_) return request;
    const std::size_t shard = call.count * width;
    request.input = open.node_sums.emplace(*device_, nodes_ * shard, stream_).address();
    in_group(*node_, [&] {
      for (std::size_t node = 0; node < nodes_; ++node)
        node_->run(part_of(call, call.collective, send + node * node_size_ * shard,
                           request.input + node * shard, call.count));
    });
  } else if (node_) {
    request.count /= node_size_;
    request.input = request.output += position_ * request.count * width;
    node_->run(part_of(call, Collective::reduce_scatter, send, request.output, request.count));
    const std::size_t shared = request.count * node_size_;
    if (shared < call.count)
      all_->run(part_of(call, call.collective, send + shared * width, receive + shared * width,
                        call.count - shared));
  }
  return request;
}

void Communicator::gather_in_node(const Call& call) const {
  if (!node_ || call.collective == Collective::reduce_scatter) return;
  const bool is_all_reduce = call.collective == Collective::all_reduce;
  const std::size_t count = is_all_reduce ? call.count / node_size_ : call.count;
  const std::size_t shard = count * element_size(call.dtype);
  in_group(*node_, [&] {
    for (std::size_t node = 0; node < (is_all_reduce ? 1 : nodes_); ++node) {
      const Address shards = address_of(call.receive) + node * node_size_ * shard;
      node_->run(part_of(call, Collective::all_gather, shards + position_ * shard, shards, count));
    }
  });
}

void Communicator::queue(Schedule& schedule) {
  if (workspace_) workspace_->move_to(stream_);
  if (!workspace_ || workspace_->size() < schedule.workspace_bytes()) {
    workspace_.emplace(*device_, std::max(schedule.workspace_bytes(), kSlotsAt), stream_);
    device_->clear(workspace_->address(), workspace_->size(), stream_);
  }
  const Address workspace = workspace_->address();
  while (const std::optional<Move> move = schedule.next(workspace, stream_)) {
    in_group(*all_, [&] {
      for (const PeerMove& peer : *move) {
        all_->send_and_receive(static_cast<int>(peer.party * node_size_ + position_),
                               pointer_to(workspace + peer.send_at), peer.send_bytes,
                               pointer_to(workspace + peer.receive_at), peer.receive_bytes,
                               static_cast<CUstream_st*>(stream_));
      }
    });
  }
}

/// A stream whose peer has failed never becomes idle, so NCCL is asked meanwhile.
void Communicator::wait() try {
  using namespace std::chrono_literals;
  const auto began = std::chrono::steady_clock::now();
  while (!device_->is_idle(stream_)) {
    all_->check();
    if (node_) node_->check();
    if (std::chrono::steady_clock::now() - began > 2ms) std::this_thread::sleep_for(20us);
  }
  all_->check();
} catch (const Error&) {
  // The program can abort only its own communicator, which would leave this one's kernels running.
  has_failed_ = true;
  if (node_) std::exchange(node_, nullptr)->abort();
  throw;
}

void Communicator::finish() {
  std::deque<OpenCall> calls = std::exchange(open_, {});
  std::vector<Exchange*> exchanges;
  for (OpenCall& open : calls) {
    if (open.exchange) exchanges.push_back(&*open.exchange);
  }
  std::vector<Schedule*> unchecked = std::exchange(added_, {});
  unchecked.insert(unchecked.end(), exchanges.begin(), exchanges.end());
  while (!unchecked.empty()) {
    wait();
    std::erase_if(unchecked, [](Schedule* schedule) { return schedule->check(); });
    for (Schedule* const schedule : unchecked) queue(*schedule);
  }
  for (const OpenCall& open : calls) gather_in_node(open.call);
  for (const Exchange* const exchange : exchanges) {
    const Traffic& traffic = exchange->traffic();
    for (const PhaseBytes& bytes : {traffic.reduction, traffic.gather}) {
      stats_.original_bytes += bytes.original;
      stats_.sent_bytes += bytes.sent;
      stats_.padding_bytes += bytes.padding;
    }
    stats_.repeats += traffic.has_repeated ? 1 : 0;
  }
}

void Communicator::begin_overlap(std::optional<Stream> stream) {
  if (std::exchange(is_overlapping_, true))
    fail(ErrorKind::invalid_argument, "this communicator has an open Overlap already");
  stream_ = stream.value_or(stream_);
}

void Communicator::end_overlap(bool completes) {
  is_overlapping_ = false;
  if (completes) finish();
  open_.clear();
  added_.clear();
}

std::vector<u32> Communicator::connect(Stream stream) {
  device_ = &gpu_memory(all_->gpu());
  if (!is_set_up_ && !is_disabled()) {
    stats_.why_plain = set_up(stream);
    is_set_up_ = true;
  }
  if (is_set_up_ && !has_kernels_) fail(ErrorKind::unsupported, "{}", stats_.why_plain);
  std::vector<u32> parties(static_cast<std::size_t>(all_->size()));
  for (u32 rank = 0; rank < parties.size(); ++rank) parties[rank] = rank / node_size_;
  if (is_set_up_ && parties.back() >= kMostParties)
    fail(ErrorKind::unsupported, "an averager takes at most {} equal nodes", kMostParties);
  return parties;
}

void Communicator::run_or_leave(const Call& call, bool may_code) {
  if (!run(may_code && is_coded(call.dtype) ? std::optional(call) : std::nullopt)) all_->run(call);
}

void Communicator::run_in_node(std::span<const Call> calls) const {
  if (!node_) return;
  in_group(*node_, [&] {
    for (const Call& call : calls) node_->run(call);
  });
}

void Communicator::add(Schedule& schedule) {
  if (has_failed_) fail(ErrorKind::transport, "gradwire::cuda: this communicator has failed");
  queue(schedule);
  added_.push_back(&schedule);
}

void Communicator::maximum(std::span<std::int64_t> numbers, Stream stream) {
  stream_ = stream;
  if (numbers_) numbers_->move_to(stream);
  if (!numbers_ || numbers_->size() < numbers.size_bytes())
    numbers_.emplace(*device_, numbers.size_bytes(), stream);
  const Address shared = numbers_->address();
  const std::span pinned = device_->take_pinned<std::int64_t>(numbers.size());
  std::ranges::copy(numbers, pinned.begin());
  device_->copy(shared, address_of(pinned.data()), pinned.size_bytes(), stream);
  all_->run({
      .send = pointer_to(shared),
      .receive = pointer_to(shared),
      .count = numbers.size(),
      .dtype = DType::i64,
      .reduction = Reduction::maximum,
      .stream = static_cast<CUstream_st*>(stream),
  });
  device_->copy(address_of(pinned.data()), shared, pinned.size_bytes(), stream);
  wait();
  std::ranges::copy(pinned, numbers.begin());
  device_->give_back(pinned);
}

}  // namespace gradwire::device
