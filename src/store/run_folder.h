// The folder of save_checkpoint in C++; see docs/spec/checkpoint-folder.md.
//
// Each save has a new generation in the names of its files. So no file is ever replaced, and a job
// that is killed at any moment leaves a whole checkpoint.
#pragma once

#include <cstdint>
#include <filesystem>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

namespace gradwire::runs {

/// It is the only index of the folders of release 0.18.
inline constexpr const char* kFirstIndexName = "checkpoint.gwck";
/// The tensor of the training archive that has this name holds the Index.
inline constexpr const char* kIndexTensor = "gradwire:index";
/// A reader starts so often at most, if saves keep replacing what it reads.
inline constexpr int kAttempts = 100;

/// The names of one checkpoint's files.
struct Generation {
  std::filesystem::path model() const { return file("model.gw"); }
  std::filesystem::path training() const { return file("training.gw"); }
  std::filesystem::path state(std::size_t object, std::size_t rank) const;
  std::filesystem::path unfinished() const { return file("unfinished"); }
  std::filesystem::path file(const std::string& kind) const;

  std::filesystem::path folder;
  std::uint64_t number = 0;
};

/// Tells whether this is the file of a save, as far as can be told if it is missing.
bool is_own_file(const std::filesystem::path& path);

/// The files of each generation, newest first.
using Listing = std::map<std::uint64_t, std::set<std::filesystem::path>, std::greater<>>;
Listing list_generations(const std::filesystem::path& folder);

/// These remove what they can.
void remove_generations(const std::filesystem::path& folder,
                        const std::function<bool(std::uint64_t)>& is_removed);
void remove_first_format(const std::filesystem::path& folder);

struct OptimizerIndex {
  std::string kind;
  bool is_opaque = false;  ///< One tensor has its state and options, as its framework saves them.
  std::vector<std::vector<std::string>> groups;  ///< These name its weights.
};

struct ObjectIndex {
  std::string name;
  std::uint64_t writer = 0;  ///< It identifies the model in the process that has saved it.
  std::string spec;
  std::uint64_t steps = 0;
  std::vector<std::uint64_t> state_hashes;  ///< It has one per rank, or none if no spec is lossy.
  std::vector<OptimizerIndex> optimizers;
  /// Each rank has the names and the bytes of its own states, in turn.
  std::vector<std::vector<std::string>> rank_states;
};

/// All that a checkpoint holds beside its tensors and its lossy states.
struct Index {
  /// Throws corrupt, truncated or unsupported.
  static Index parse(const std::vector<std::uint8_t>& bytes);
  std::vector<std::uint8_t> bytes() const;

  std::uint64_t step = 0;
  std::uint64_t stamp = 0;  ///< It identifies the save, and tells its order in its process.
  std::vector<ObjectIndex> objects;
  std::optional<std::uint64_t> model_hash;  ///< Version 2 has none.
};

}  // namespace gradwire::runs
