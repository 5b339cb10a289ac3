#include "mpi/transport/communicator.h"

#include <algorithm>
#include <bit>
#include <numeric>

#include "base/formatted.h"
#include "base/threads/cpu_limits.h"
#include "mpi/transport/networks.h"

namespace gradwire::mpi {
namespace {

/// It is the version of docs/spec/exchange-protocol.md 7.
constexpr std::uint64_t kProtocol = 9;
constexpr unsigned kTimedRounds = 4;

void start_or(void* words, std::size_t bytes, MPI_Comm comm, MPI_Request& request) {
  check(MPI_Iallreduce(MPI_IN_PLACE, words, to_int(bytes / sizeof(std::uint64_t)), MPI_UINT64_T,
                       MPI_BOR, comm, &request),
        "MPI_Iallreduce");
}

}  // namespace

bool is_remote(const NodeIdentity& own, const NodeIdentity& peer) noexcept {
  return own.label != peer.label || own.machine != peer.machine || own.host != peer.host;
}

Communicator::Communicator(MPI_Comm parent) {
  int rank = 0;
  int world = 0;
  check(MPI_Comm_rank(parent, &rank), "MPI_Comm_rank");
  check(MPI_Comm_size(parent, &world), "MPI_Comm_size");
  rank_ = static_cast<unsigned>(rank);
  world_ = static_cast<unsigned>(world);
  check(MPI_Comm_idup(parent, &probed_, &request_), "MPI_Comm_idup");
}

Communicator::~Communicator() {
  const auto turn = take_turn();
  MPI_Comm_free(&posted_);
  MPI_Comm_free(&probed_);
}

bool Communicator::connect() {
  if (!all_ended(&request_, 1)) return false;
  if (stage_ == Stage::first_copy) {
    check(MPI_Comm_set_errhandler(probed_, MPI_ERRORS_RETURN), "MPI_Comm_set_errhandler");
    check(MPI_Comm_idup(probed_, &posted_, &request_), "MPI_Comm_idup");
    stage_ = Stage::second_copy;
  } else if (stage_ == Stage::second_copy) {
    MPI_Comm_set_name(probed_, "gradwire streams");  // Debuggers and profilers show these.
    MPI_Comm_set_name(posted_, "gradwire values");
    introduce();
    stage_ = Stage::introducing;
  } else if (stage_ == Stage::introducing) {
    locate();
    map();
    stage_ = Stage::mapping;
  } else if (stage_ == Stage::mapping) {
    is_unmapped_ != 0 ? memory_.reset() : memory_->close_offer();
    stage_ = world_ == 1 || is_all_shared() ? Stage::connected : Stage::timing;
  } else {
    time_trips();
  }
  return true;
}

/// An all-gather would connect all pairs of ranks, so each leaves the others' entries 0.
void Communicator::introduce() {
  memory_ = std::make_unique<NodeMemory>();
  ranks_.resize(world_);
  ranks_[rank_] = {
      .protocol = kProtocol,
      .identity = node_identity(),
      .is_on_one_network = has_one_network() ? 1U : 0U,
      .memory = memory_->offer(),
  };
  for (const unsigned core : cores_of_process())
    ranks_[rank_].cores[core / 64 % 4] |= std::uint64_t{1} << (core % 64);
  start_or(ranks_.data(), std::span(ranks_).size_bytes(), probed_, request_);
}

void Communicator::locate() {
  std::vector<NodeIdentity> identities;
  for (const Introduction& peer : ranks_) {
    if (peer.protocol != kProtocol) {
      throw Broken(
          formatted("rank {} runs another release of gradwire, with protocol {} instead of {}",
                    identities.size(), peer.protocol, kProtocol));
    }
    identities.push_back(peer.identity);
  }
  try {
    nodes_ = find_nodes(identities);
  } catch (const Error& error) {
    nodes_error_ = error;
    nodes_.resize(world_);
    std::iota(nodes_.begin(), nodes_.end(), 0U);
  }
  topology_ = {nodes_, world_};
  const Introduction& own = ranks_[rank_];
  const auto competes = [&](const Introduction& peer) {
    return peer.identity.machine == own.identity.machine &&
           std::inner_product(own.cores.begin(), own.cores.end(), peer.cores.begin(),
                              std::uint64_t{0}, std::bit_or(), std::bit_and()) != 0;
  };
  is_oversubscribed_ = std::ranges::count_if(ranks_, competes) > std::ssize(cores_of_process());
}

void Communicator::map() {
  is_unmapped_ = 1;
  if (topology_.count() == world_) return;
  std::vector<NodeMemory::Offer> offers;
  for (const unsigned member : node()) offers.push_back(ranks_[member].memory);
  is_unmapped_ = memory_->map(offers, local_rank()) ? 0 : 1;
  start_or(&is_unmapped_, sizeof is_unmapped_, probed_, request_);
}

/// Each round tells all ranks how long the slowest has taken, in the best round before it.
void Communicator::time_trips() {
  const auto now = std::chrono::steady_clock::now();
  if (timed_rounds_ == kTimedRounds) {
    stage_ = Stage::connected;
    return;
  }
  if (timed_rounds_++ > 0)
    round_s_ = std::min(round_s_, std::chrono::duration<double>(now - round_start_).count());
  round_start_ = now;
  check(MPI_Iallreduce(MPI_IN_PLACE, &round_s_, 1, MPI_DOUBLE, MPI_MAX, probed_, &request_),
        "MPI_Iallreduce");
}

/// A round goes up a tree and down again.
double Communicator::trip_s() const noexcept {
  return round_s_ / static_cast<double>(2 * std::bit_width(std::max(topology_.count(), 2U) - 1));
}

bool Communicator::has_ranks_of(const Communicator& other) const {
  const auto turn = take_turn();
  int result = MPI_UNEQUAL;
  check(MPI_Comm_compare(probed_, other.probed_, &result), "MPI_Comm_compare");
  return result != MPI_UNEQUAL;
}

const std::vector<std::uint32_t>& Communicator::nodes() const {
  if (nodes_error_) throw Error(*nodes_error_);
  return nodes_;
}

bool Communicator::has_fragments(unsigned from, unsigned to) const noexcept {
  return ranks_[from].is_on_one_network != 0 &&
         is_remote(ranks_[from].identity, ranks_[to].identity);
}

}  // namespace gradwire::mpi
