// Saves and loads the checkpoint of one or several averagers. Only rank 0 needs the folder, apart
// from each rank's file with its lossy state.
#pragma once

#include <filesystem>
#include <set>

#include "gradwire/detail/inventory.h"
#include "mpi/control/membership.h"
#include "training/host/method.h"

namespace gradwire::mpi {

/// Returns ever larger numbers, far from those of any other process.
std::uint64_t next_stamp();

/// What an averager keeps for its checkpoints.
struct RunRecord {
  std::uint64_t id = 0;      ///< It is a stamp of rank 0, from when the averager was made.
  std::uint64_t writer = 0;  ///< It stands for the model within this process.
  std::set<std::pair<std::uint64_t, std::string>> loaded;  ///< These are stamps and objects' names.
  std::vector<RankState> rank_states;
};

struct RunMember {
  /// Its tensors' names begin with this.
  std::string prefix() const { return name.empty() ? name : name + "."; }

  std::string name;
  training::host::TrainingMethod* method = nullptr;
  RunRecord* record = nullptr;
  detail::Contents* contents = nullptr;  ///< It is null on a rank that has joined.
  std::span<const SeenGradient> left;
};

// These are collective.

void save_run(Membership& ranks, const std::filesystem::path& folder, std::uint64_t step,
              std::span<const RunMember> members);
/// This is the part of a rank that has joined with these averagers, given its briefing.
void follow_save(Membership& ranks, ByteSpan details, std::span<const RunMember> joined);
/// Throws Error(io) unless these objects could save into the folder, which it does not create.
void check_folder(Membership& ranks, const char* call, const std::filesystem::path& folder,
                  std::span<const RunMember> members);
/// Returns the step. It changes nothing unless the checkpoint is whole and fits.
std::optional<std::uint64_t> load_run(Membership& ranks, const std::filesystem::path& folder,
                                      std::span<const RunMember> members);
/// Returns this rank's result of `read`, once the ranks have found theirs to be of one run.
training::host::LoadedState read_together(Membership& ranks, const char* call,
                                          const std::function<training::host::LoadedState()>& read);

}  // namespace gradwire::mpi
