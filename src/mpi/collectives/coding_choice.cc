#include "mpi/collectives/coding_choice.h"

#include <algorithm>
#include <bit>
#include <thread>

#include "base/hash.h"
#include "base/threads/cores.h"
#include "exchange/exact/piece_coder.h"
#include "exchange/protocol/stats.h"
#include "training/link.h"

namespace gradwire::mpi {
namespace {

/// The headers and the vote of a coded call take about what coding could save on fewer bytes.
constexpr std::uint64_t kLeastCodedBytes = 2048;
constexpr std::size_t kSampleBlockBytes = std::size_t{32} << 10U;
constexpr std::size_t kMostSampleBlocks = 16;
constexpr std::uint64_t kCallsPerSample = 64;
/// MPI's time for a byte of a coded message, over the coder's. It fits the links on which coding
/// stops paying in `bench.mpi.means`, over TCP.
constexpr double kTransportOverCoder = 5;

/// Returns how many cores code for a node's link at the same time.
double coding_cores(const Communicator& communicator, int threads) {
  const exchange::Topology& topology = communicator.topology();
  const unsigned ranks = topology.count() > 1 ? topology.smallest_node() : 1;
  const int each = threads > 1 ? std::min(threads, usable_cores()) : 1;
  return std::min(ranks * static_cast<unsigned>(each),
                  std::max(std::thread::hardware_concurrency(), 1U));
}

}  // namespace

bool CodingChoice::is_open(const Communicator& communicator, std::uint64_t bytes) {
  return bytes > kLeastCodedBytes && communicator.world() > 1 && !communicator.is_all_shared();
}

bool CodingChoice::codes(const Link& link, std::uint64_t bytes) const {
  return training::coding_pays({
      .link_s = link.byte_s,
      .coding_s = agreed_.byte_s,
      .size_fraction = agreed_.size_fraction,
      .transport_s = kTransportOverCoder * agreed_.byte_s,
      // A step has a closing vote in any case.
      .delay_s = competes_ ? 0 : link.trip_s / static_cast<double>(bytes),
      .competes = competes_,
  });
}

bool CodingChoice::wants_sample() const noexcept {
  return std::has_single_bit(calls_ + 1) || (calls_ + 1) % kCallsPerSample == 0;
}

void CodingChoice::sample(const Communicator& communicator, DType dtype, ByteSpan values,
                          int threads) {
  const std::size_t size = std::min(values.size(), kSampleBlockBytes);
  if (size == 0) return;
  const std::size_t blocks =
      std::clamp<std::size_t>(values.size() / size / 16, 1, kMostSampleBlocks);
  const std::uint64_t count = size / element_size(dtype);
  const exchange::Piece piece{.parts = {{.n = count, .shape = {count}}}, .elements = count};
  exchange::PieceCoder coder(dtype, {.compress = {.level = 0}});
  std::vector<GroupBytes> totals(1);
  Buffer coded(coder.room(piece) + size);
  std::uint8_t* const decoded = &coded[coder.room(piece)];
  double seconds = 0;
  for (std::size_t block = 0; block < blocks; ++block) {
    const std::size_t at = (values.size() - size) * (2 * block + 1) / (2 * blocks) / 8 * 8;
    // The first tries fill the caches, and any may be interrupted.
    std::array<double, 3> tries{};
    for (double& one : tries) {
      const exchange::Timer timer(one);
      const ByteSpan payload(coded.data(),
                             coder.encode(piece, &values[at], nullptr, coded.data(), totals));
      hash64(payload, hash64(payload));  // The sender and the receiver both take the checksum.
      coder.decode(piece, payload, nullptr, decoded);
    }
    seconds += std::ranges::min(tries);
  }
  const auto weight = static_cast<double>(values.size());
  sampled_ += weight;
  sums_.byte_s +=
      weight * seconds / static_cast<double>(blocks * size) / coding_cores(communicator, threads);
  sums_.size_fraction +=
      weight * static_cast<double>(totals[0].payload) / static_cast<double>(totals[0].original);
}

CodingCost CodingChoice::take_own() {
  const double weight = std::max(std::exchange(sampled_, 0), 1.0);
  const CodingCost sums = std::exchange(sums_, {});
  return {.byte_s = sums.byte_s / weight, .size_fraction = sums.size_fraction / weight};
}

}  // namespace gradwire::mpi
