#include "formats/shards.h"

#include <algorithm>
#include <filesystem>
#include <map>
#include <set>

#include <nlohmann/json.hpp>

#include "files/formats/frame_file.h"
#include "files/io/output_file.h"
#include "files/io/weight_names.h"
#include "formats/pickle.h"
#include "gradwire/model_folder.h"
#include "io/errors.h"
#include "io/file_list.h"
#include "io/input_bytes.h"

namespace gradwire::cli {
namespace {

namespace fs = std::filesystem;
using ShardNames = std::set<std::string>;

bool is_present(const std::string& path) {
  std::error_code error;
  return fs::exists(path, error) || fs::exists(path + ".gw", error) ||
         fs::exists(path + ".GW", error);
}

/// Returns nothing for invalid JSON.
std::optional<ShardNames> listed_shards(const std::string& index, bool is_json) {
  const InputBytes input(index);
  std::string content(as_text(input.bytes()));
  if (has_extension(index, ".gw")) {
    const FrameFile frame(input.bytes(), {});
    frame.check_budget();
    content.clear();
    Bytes block;
    for (std::size_t i = 0; i < frame.size(); ++i) {
      frame.read(i, block);
      content += as_text(block);
    }
  }
  ShardNames names;
  if (is_json) {
    const auto parsed = nlohmann::json::parse(std::move(content), nullptr, false);
    if (parsed.is_discarded()) return std::nullopt;
    if (!parsed.contains("weight_map")) return names;
    for (const auto& shard : parsed["weight_map"]) {
      if (shard.is_string()) names.insert(shard.get<std::string>());
    }
    return names;
  }
  Cursor in(as_bytes(content), "pickle");
  for (const PickleValue& value : read_pickle(in).values) {
    if (value.text.starts_with("__") && value.text.ends_with(".distcp")) names.emplace(value.text);
  }
  return names;
}

/// The shards before and after NAME-00002-of-00004.EXTENSION. Some series count from 0.
ShardNames neighbouring_shards(const fs::path& path) {
  const std::optional<WeightName> own = parse_weight_name(path);
  if (!own || own->kind != WeightName::Kind::shard) return {};
  const int number = own->number;
  const int count = own->count;
  const auto name = [&](int n) {
    return fmt::format("{}-{:05}-of-{:05}{}", own->stem, n, count, own->extension);
  };
  const int last = is_present(path.parent_path() / name(0)) ? count - 1 : count;
  ShardNames names;
  if (number > 1) names.insert(name(number - 1));
  if (number < last) names.insert(name(number + 1));
  return names;
}

/// Downloads often bring the index of a weight format or variant that was not downloaded.
bool is_unused_index(const fs::path& folder, const ShardNames& shards) {
  if (std::ranges::any_of(shards,
                          [&](const std::string& name) { return is_present(folder / name); }))
    return false;
  return std::any_of(fs::directory_iterator(folder), {}, [](const fs::directory_entry& entry) {
    const std::string name = without_gw(entry.path()).filename();
    return versioning::is_safetensors_name(name) || versioning::is_model_pickle(name);
  });
}

void check_present(const fs::path& path, const ShardNames& shards) {
  for (const std::string& name : shards) {
    if (is_present(path.parent_path() / name)) continue;
    fail(ErrorKind::truncated, fmt::format("shard {} is missing; to process part of a checkpoint, "
                                           "name its files instead of the folder",
                                           in_quotes(name)));
  }
}

}  // namespace

int check_shards(const InputSet& inputs) {
  const auto is_unchecked = [](const InputFile& file) {
    const fs::path below = file.below;
    return file.is_named || is_hidden(below.parent_path()) ||
           below.filename().native().starts_with("._");
  };
  std::set<fs::path> indexed_folders;
  for (const auto* const files : {&inputs.files, &inputs.skipped}) {
    for (const InputFile& file : *files) {
      if (is_unchecked(file) || !versioning::is_shard_index(without_gw(file.path))) continue;
      if (files == &inputs.skipped && !versioning::is_shard_index(file.path)) continue;
      const int code = guarded(file.path, [&] {
        const ShardNames shards = used_shards(file.path);
        check_present(file.path, shards);
        if (!shards.empty()) indexed_folders.insert(fs::path(file.path).parent_path());
      });
      if (code != kExitOk) return code;
    }
  }
  for (const InputFile& file : inputs.files) {
    if (is_unchecked(file) || indexed_folders.contains(fs::path(file.path).parent_path())) continue;
    const int code =
        guarded(file.path, [&] { check_present(file.path, neighbouring_shards(file.path)); });
    if (code != kExitOk) return code;
  }
  for (const InputFile& list : inputs.file_lists) {
    if (const int code = guarded(list.path, [&] { check_file_list(list.path); })) return code;
  }
  return kExitOk;
}

bool drop_incomplete_folders(InputSet& inputs) {
  // The first attempt has checked them, and the missing ones are in its output.
  if (inputs.is_resumed && !inputs.is_in_place) return true;
  const auto root_of = [](const InputFile& file) {
    return file.is_named ? "" : file.path.substr(0, file.path.size() - file.below.size());
  };
  const auto lists = {&InputSet::files, &InputSet::skipped, &InputSet::file_lists};
  std::map<fs::path, InputSet> folders;
  for (const auto list : lists) {
    for (const InputFile& file : inputs.*list) (folders[root_of(file)].*list).push_back(file);
  }
  for (const auto& entry : folders) {
    const int code = check_shards(entry.second);
    if (code == kExitOk) continue;
    inputs.exit_code = std::max(inputs.exit_code, code);  // It outranks an empty folder's.
    for (const auto list : lists)
      std::erase_if(inputs.*list, [&](const auto& file) { return root_of(file) == entry.first; });
    std::erase_if(inputs.roots, [&](const fs::path& root) { return root / "" == entry.first; });
  }
  return inputs.exit_code == kExitOk || !inputs.files.empty();
}

std::set<std::string> used_shards(const std::string& index) {
  const fs::path path = without_gw(index);
  const bool is_of_weights = parse_weight_name(path).has_value();
  std::optional<ShardNames> listed;
  try {
    listed = listed_shards(index, has_extension(path.native(), ".json"));
  } catch (const Error&) {
    return {};  // not an index after all, or damage that the command itself reports
  }
  if (!listed && is_of_weights)
    fail(ErrorKind::corrupt, "the shard index is not valid JSON; is the checkpoint complete?");
  return !listed || is_unused_index(folder_of(path), *listed) ? ShardNames() : *listed;
}

}  // namespace gradwire::cli
