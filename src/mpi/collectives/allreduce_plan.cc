#include "mpi/collectives/allreduce_plan.h"

#include <algorithm>
#include <numeric>

#include "exchange/exact/pieces.h"
#include "exchange/exact/settings.h"
#include "exchange/lossy/among_nodes.h"
#include "exchange/protocol/flows.h"
#include "mpi/collectives/multiplexed.h"

namespace gradwire::mpi {

CompressOptions effective_options(CompressOptions options) {
  constexpr int kMostThreads = 1024;  // of a ThreadPool
  const CompressOptions defaults;
  const bool chooses_coding = options.coder != defaults.coder ||
                              options.tables != defaults.tables ||
                              options.zeros != defaults.zeros || options.pairs != defaults.pairs;
  if (!options.level.is_set() && !chooses_coding) options.level = 0;
  // Any number is accepted, such as the 0 that std::thread::hardware_concurrency may return.
  options.threads = std::clamp(options.threads, 1, kMostThreads);
  return options;
}

AllreducePlan::AllreducePlan(const Communicator& communicator, std::uint32_t index, DType dtype,
                             std::vector<BucketTensor> tensors, const Options& options)
    : communicator_(&communicator),
      index_(index),
      rule_{
          .dtype = dtype,
          .order = options.order,
          .world = communicator.world(),
          .mean = options.mean,
          .bucket_elements = exchange::count_elements(tensors),
      },
      route_(options.route),
      piece_elements_(options.piece_elements),
      is_by_node_(is_by_node(communicator, options.order)),
      ownership_(Ownership::in_equal_shares(communicator.node().size(), is_by_node_ ? 0 : bytes())),
      parties_(communicator.world()),
      tensors_(std::move(tensors)) {
  std::iota(parties_.begin(), parties_.end(), 0U);
  if (!is_by_node_) return;
  const exchange::Topology& topology = communicator.topology();
  const std::vector<BucketTensor> all = std::exchange(tensors_, {});
  const std::size_t width = element_size(dtype);
  const std::uint64_t count = rule_.bucket_elements;
  const unsigned owners = topology.smallest_node();
  for (unsigned owner = 0; owner < owners; ++owner) {
    const std::uint64_t begin = count * owner / owners;
    const std::uint64_t end = count * (owner + 1) / owners;
    ownership_.give(owner, begin * width, (end - begin) * width);
    if (owner != communicator.local_rank()) continue;
    offset_ = begin * width;
    for (const exchange::Piece& piece : exchange::cut_range(all, 0, begin, end, UINT64_MAX))
      for (const exchange::Part& part : piece.parts) tensors_.push_back({.shape = part.shape});
  }
  parties_.resize(topology.count());
  for (unsigned node = 0; node < topology.count(); ++node)
    parties_[node] = topology.counterpart(communicator.rank(), node);
}

Algorithm AllreducePlan::algorithm(bool codes) const {
  if (codes) return Algorithm::coded;
  return communicator_->is_all_shared() ? Algorithm::shared_memory : Algorithm::direct;
}

bool AllreducePlan::may_fail(bool codes) const {
  return codes || is_half_mean() || (!is_by_node_ && !communicator_->topology().is_flat());
}

std::unique_ptr<Sequence> AllreducePlan::start(Context& context, Buffers buffers,
                                               const std::optional<CompressOptions>& compress,
                                               std::optional<HalfOverflows::Terms> terms) {
  auto sequence = std::make_unique<Sequence>();
  if (communicator_->world() == 1 || bytes() == 0) {
    sequence->then([buffers] { buffers.copy(); });
    return sequence;
  }
  if (is_half_mean() && !terms) {
    terms = buffers.is_in_place() ? HalfOverflows::Terms::copy_of(context, buffers.in, 1)
                                  : HalfOverflows::Terms{.values = buffers.in, .copy = {}};
  }
  if (is_by_node_) {
    add_by_node(*sequence, context, buffers, compress);
  } else if (compress || !communicator_->topology().is_flat()) {
    // Only the exchanges know routes that spare a link which several ranks share.
    sequence->then(
        coded(context, buffers, compress.value_or(CompressOptions{.coder = Coder::stored})));
  } else if (communicator_->is_all_shared()) {
    sequence->then(std::make_unique<SharedSum>(context, Addition{.rule = rule_}, ownership_,
                                               buffers, SharedSum::Halves::both));
  } else {
    sequence->then(std::make_unique<DirectAllreduce>(
        context, context.take_tags(), Addition{.rule = rule_}, parties_, buffers, route_));
  }
  if (terms && is_half_mean())
    sequence->then(std::make_unique<HalfOverflows>(context, rule_.order, buffers.out, *terms));
  return sequence;
}

void AllreducePlan::add_by_node(Sequence& sequence, Context& context, Buffers buffers,
                                const std::optional<CompressOptions>& compress) {
  const Addition within{.rule = {.dtype = rule_.dtype, .mean = false}};
  const auto half = [&](SharedSum::Halves halves) {
    return std::make_unique<SharedSum>(context, within, ownership_, buffers, halves);
  };
  const std::span<std::uint8_t> share =
      buffers.out.subspan(offset_, ownership_.bytes_of(communicator_->local_rank()));
  sequence.then(half(SharedSum::Halves::sums));
  if (compress) {
    sequence.then(coded(context, Buffers::in_place(share), *compress));
    sequence.then([rule = rule_, share] {
      exchange::scale(rule, share.data(), share.size() / element_size(rule.dtype));
    });
  } else {
    sequence.then(std::make_unique<DirectAllreduce>(context, context.take_tags(),
                                                    Addition{.rule = rule_}, parties_,
                                                    Buffers::in_place(share), route_));
  }
  sequence.then(half(SharedSum::Halves::results));
}

std::unique_ptr<Collective> AllreducePlan::coded(Context& context, Buffers buffers,
                                                 CompressOptions compress) {
  // If there are fewer pieces than threads, the codec shares each piece among the remaining ones.
  const std::size_t count = buffers.out.size() / element_size(rule_.dtype);
  const auto pieces =
      static_cast<int>(std::clamp<std::size_t>((count + piece_elements_ - 1) / piece_elements_, 1,
                                               static_cast<std::size_t>(compress.threads)));
  compress.threads /= pieces;
  if (compress.threads != bucket_options_.threads || compress.coder != bucket_options_.coder)
    bucket_.reset();
  bucket_options_ = compress;
  return std::make_unique<Multiplexed>(context, [this, buffers, pieces, step = context.number] {
    std::vector<std::unique_ptr<Exchange>> made;
    if (buffers.out.empty()) {  // This rank owns no share, but all must count the same exchanges.
      made.push_back(std::make_unique<exchange::Flows>());
      return made;
    }
    const exchange::Topology& topology = communicator_->topology();
    const unsigned rank = communicator_->rank();
    const auto parties = static_cast<unsigned>(parties_.size());
    if (!bucket_) {
      const ExchangeOptions options{
          .compress = bucket_options_,
          .order = rule_.order,
          .mean = rule_.mean && !is_by_node_,
          .piece_elements = piece_elements_,
          .nodes = is_by_node_ ? std::vector<std::uint32_t>() : communicator_->nodes(),
      };
      bucket_.emplace(index_, rule_.dtype, tensors_, is_by_node_ ? topology.node_of(rank) : rank,
                      parties, options);
    }
    buffers.copy();
    const bool gathers =
        route_ == Route::gather_merge || (route_ == Route::automatic && parties == 2);
    made.push_back(gathers ? bucket_->gather_merge(buffers.out, step)
                           : bucket_->two_shot(buffers.out, step));
    if (is_by_node_) made.push_back(exchange::among_nodes(*made.front(), topology, rank));
    dynamic_cast<exchange::TurnExchange&>(*made.back()).request_threads(pieces);
    return made;
  });
}

}  // namespace gradwire::mpi
