#include "old_checkpoint.h"

#include <numeric>

#include "archive.h"
#include "gradwire/lossy.h"
#include "sgd.h"
#include "world.h"

namespace {

/// In a checkpoint without a group, each rank has coded its own gradient.
gradwire::LocalGroup read_group(const gradwire::ArchiveReader& archive) {
  gradwire::LocalGroup group{
      .rank = world_rank(),
      .nodes = std::vector<std::uint32_t>(world_size()),
      .coders = std::vector<std::uint32_t>(parameters().size()),
  };
  std::iota(group.nodes.begin(), group.nodes.end(), 0U);
  if (!has_entry(archive, "nodes")) return group;
  read_into(archive, "nodes", std::span(group.nodes));
  read_into(archive, "coders", std::span(group.coders));
  read_into(archive, "slices", std::span(&group.slices, 1));
  return group;
}

/// Where the method has the momentum, the old velocity held the last mean, which must not be
/// applied again. It now holds only the weight decay's velocity, and starts at its steady value.
void convert_velocity(const Checkpoint& checkpoint, const SavedState& saved, Progress& progress) {
  // The saved state has the defaults of its release, which decide who had the momentum.
  gradwire::LossyState state(checkpoint.spec, 0, 1);
  state.load(state.without_tensors(saved.bytes));
  const auto decay = static_cast<float>(checkpoint.weight_decay / (1 - kSgd.momentum));
  for (const Parameter& parameter : parameters()) {
    if (!state.has_momentum(parameter.name)) continue;
    for (std::size_t i = parameter.offset; i < parameter.offset + parameter.size; ++i)
      progress.velocity[i] = decay * progress.weights[i];
  }
}

}  // namespace

SavedState convert_old_checkpoint(const gradwire::ArchiveReader& archive,
                                  const Checkpoint& checkpoint, Progress& progress) {
  std::vector<std::uint8_t> bytes = archive.tensor(archive.find("method")).data;
  if (bytes.empty()) return {};  // The run was dense or lossless.
  SavedState saved{.bytes = std::move(bytes), .group = read_group(archive)};
  convert_velocity(checkpoint, saved, progress);
  return saved;
}
