// Collectives on rings, trees and PAT.
#include <stdexcept>
#include <string>

#include "pat.h"
#include "ring.h"
#include "tree.h"
#include "work_2_30.h"

namespace cuda_on_cpu {
namespace {

// ncclDevWorkColl. The first, the middle and the last channels each have a count and a chunk size.
namespace collective {
constexpr std::size_t kFirstChannel = 0;
constexpr std::size_t kLastChannel = 1;
constexpr std::size_t kScalarIsPointer = 3;
constexpr std::size_t kRoot = 4;
constexpr std::size_t kChunkGrainBits = 21;
constexpr std::size_t kGrainBytes[] = {16, 1920, 512};  // By protocol.
}  // namespace collective

Share share_of(std::size_t id, Address work, const Layout::Work& offsets, Protocol protocol,
               std::size_t width) {
  const std::size_t first = field<std::uint8_t>(work, collective::kFirstChannel);
  const std::size_t last = field<std::uint8_t>(work, collective::kLastChannel);
  const std::size_t* const counts = &field<std::size_t>(work, offsets.counts);
  std::size_t part = 0;
  std::size_t skipped = 0;
  if (id != first) {
    part = id == last ? 2 : 1;
    skipped = counts[0] + (id - first - 1) * counts[1];
  }
  const std::size_t grains =
      (field<std::uint64_t>(work, offsets.chunk_grains) >> part * collective::kChunkGrainBits) %
      (1U << collective::kChunkGrainBits);
  return {
      .begin = skipped * width,
      .end = (skipped + counts[part]) * width,
      .chunk_bytes = grains * collective::kGrainBytes[static_cast<std::size_t>(protocol)],
  };
}

/// Returns the call without its buffers.
Collective operation_of(const DeviceFunction& function, Address work, std::uint64_t scalar) {
  using enum DeviceFunction::Arithmetic;
  Collective call;
  call.kind = function.kind;
  call.type = &data_type(function.type);
  call.root = field<unsigned>(work, collective::kRoot);
  if (function.arithmetic == product) call.op = Operator::product;
  if (function.arithmetic == scaled_sum) {
    const bool is_pointer = field<std::uint8_t>(work, collective::kScalarIsPointer) % 2 != 0;
    call.factor = call.type->read_scalar(scalar, is_pointer);
  }
  if (function.arithmetic == min_or_max) {
    // The scalar flips all bits for a maximum, and the sign bit for signed integers. Those share
    // their function with the unsigned type that follows them.
    constexpr int kIntegerTypes = 6;
    call.op = scalar % 2 == 0 ? Operator::min : Operator::max;
    const bool is_signed = (scalar >> (8 * call.width() - 1)) % 2 != scalar % 2;
    if (function.type < kIntegerTypes) {
      call.type = &data_type(function.type / 2 * 2 + (is_signed ? 0 : 1));
    }
  }
  return call;
}

}  // namespace

/// After one row for send and receive, the table goes by collective, arithmetic, type, algorithm
/// and protocol.
DeviceFunction DeviceFunction::find(const Layout& layout, Address table, int id) {
  using enum Collective::Kind;
  constexpr std::size_t kTypes = 12;
  constexpr std::size_t kProtocols = 3;
  using Names = std::vector<std::string>;
  // A process loads only one release of NCCL.
  static const std::vector<std::pair<Collective::Kind, Names>> sections{
      {all_gather, {"ring", "CollNet", "NVLS", "PAT"}},
      {broadcast, Names(layout.has_merged_broadcasts ? 2 : 1, "ring")},
      {all_reduce, {"tree", "ring", "CollNet", "CollNet", "NVLS", "NVLS"}},
      {reduce, {"ring"}},
      {reduce_scatter, {"ring", "CollNet", "NVLS", "PAT"}},
  };
  const int* row = &field<int>(table) + 1;
  for (const auto& [kind, algorithms] : sections) {
    const std::size_t variants = kind == all_gather || kind == broadcast ? 1 : 5 * kTypes;
    for (std::size_t i = 0; i < variants * algorithms.size() * kProtocols; ++i) {
      if (*row++ != id) continue;
      const std::size_t variant = i / kProtocols / algorithms.size();
      const std::string& name = algorithms[i / kProtocols % algorithms.size()];
      DeviceFunction function{
          .kind = kind,
          .arithmetic = static_cast<Arithmetic>(variant / kTypes),
          .type = static_cast<int>(variant % kTypes),
          .algorithm = name == "tree" ? Algorithm::tree : Algorithm::ring,
          .protocol = static_cast<Protocol>(i % kProtocols),
      };
      if (name == "PAT") function.algorithm = Algorithm::pat;
      if (name == "CollNet" || name == "NVLS")
        throw std::runtime_error(name + " is not implemented");
      if (function.arithmetic > Arithmetic::scaled_sum) {
        throw std::runtime_error("ncclAvg of integers is not implemented");
      }
      return function;
    }
  }
  throw std::runtime_error("NCCL's device function " + std::to_string(id) + " is unknown");
}

void add_collective(Stages& stages, const Channel& channel, const Layout::Work& layout,
                    Address work, const DeviceFunction& function) {
  using enum Collective::Kind;
  Collective call = operation_of(function, work, field<std::uint64_t>(work, layout.scalar));
  const std::size_t last = field<std::uint8_t>(work, collective::kLastChannel);
  const std::size_t part = share_of(last, work, layout, function.protocol, call.width()).end;
  const std::size_t whole = part * channel.rank_count();
  call.input = {pointer_field(work, layout.input), call.kind == reduce_scatter ? whole : part};
  call.output = {pointer_field(work, layout.output), call.kind == all_gather ? whole : part};

  const Share share = share_of(channel.id(), work, layout, function.protocol, call.width());
  if (function.algorithm == DeviceFunction::Algorithm::pat) {
    add_pat(stages, channel, call, share);
  } else if (function.algorithm == DeviceFunction::Algorithm::tree) {
    stages.push_back(tree_all_reduce(channel, function.protocol, call, share));
  } else {
    Ring ring(channel, function.protocol, call);
    ring.add(share);
    stages.push_back({ring.block()});
  }
}

}  // namespace cuda_on_cpu
