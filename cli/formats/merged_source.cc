#include "formats/merged_source.h"

#include <algorithm>
#include <set>
#include <string>
#include <unordered_map>

#include <fmt/format.h>
#include <nlohmann/json.hpp>

#include "formats/safetensors_write.h"
#include "formats/unread.h"
#include "gradwire/safetensors.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

using Json = nlohmann::json;

constexpr const char* kMetadata = "__metadata__";

/// Adds the entries of a header that read_source has checked; their data stand `shift` bytes later.
void add_entries(std::span<const std::uint8_t> header, std::uint64_t shift, Json& merged) {
  const std::span<const std::uint8_t> text = header.subspan(safetensors::kLengthBytes);
  Json entries = Json::parse(std::string(as_text(text)));
  for (auto& [name, entry] : entries.items()) {
    if (name == kMetadata) {
      if (!entry.is_null()) merged.emplace(name, entry);
      continue;
    }
    for (Json& offset : entry["data_offsets"]) offset = offset.get<std::uint64_t>() + shift;
    merged.emplace(name, entry);
  }
}

/// A subscriber would keep its old values of such a tensor.
void check_complete(const TensorFile& file) {
  const std::string advice =
      fmt::format("subscribers would miss weights of {}", shown_input(file.path()));
  refuse_unread(file.source(), {ErrorKind::corrupt, ErrorKind::truncated, ErrorKind::limit},
                advice);
}

}  // namespace

MergedSource::MergedSource(const TensorFiles& files, const std::vector<const TensorFile*>& weights,
                           const Folders& folders) {
  if (files.is_one_file()) {
    check_complete(*files.files().front());
    source_ = files.files().front()->source();
    return;
  }
  source_.kind = SourceKind::files;
  for (const auto& [path, attributes] : folders)
    source_.files.push_back({path, true, attributes, {}});
  const std::set<const TensorFile*> weight_set(weights.begin(), weights.end());
  std::unordered_map<std::string_view, int> uses;
  for (const TensorFile* const file : weights) {
    check_complete(*file);
    weight_count_ += file->source().tensors.size();
    for (const SourceTensor& tensor : file->source().tensors) ++uses[tensor.name];
  }
  for (const auto& file : files.files()) {
    const std::vector<SourceTensor>& tensors = file->source().tensors;
    std::optional<std::string> prefix;
    if (weight_set.contains(file.get())) {
      const bool is_ambiguous =
          std::ranges::any_of(tensors, [&](const SourceTensor& t) { return uses[t.name] > 1; });
      prefix = is_ambiguous ? valid_utf8(file->below()) + ":" : "";
    }
    const Source part = file->source().kind == SourceKind::files
                            ? file->source()
                            : interleaved(file->input().bytes(), {.tensors = tensors});
    source_.files.push_back(add(part, file->below(), prefix));
    source_.files.back().attributes = file->input().attributes().value();
  }
  const bool are_shards =
      !weights.empty() && std::ranges::all_of(weights, [](const TensorFile* file) {
        return file->source().kind == SourceKind::safetensors;
      });
  if (are_shards && uses.size() == weight_count_) add_main_file(weights);
}

LayoutFile MergedSource::add(const Source& part, const std::string& path,
                             const std::optional<std::string>& weight_prefix) {
  std::vector<std::size_t> indices;
  for (std::size_t i = 0; i < part.entries(); ++i) {
    const bool is_weight = weight_prefix && i < part.tensors.size();
    std::vector<SourceTensor>& list = is_weight ? source_.tensors : source_.attachments;
    indices.push_back(list.size() + (is_weight ? 0 : weight_count_));
    if (!is_weight && part.entry(i).role == SourceTensor::Role::copy) continue;
    list.emplace_back(part.entry(i))
        .name.insert(0, is_weight ? *weight_prefix : fmt::format("#{}:", valid_utf8(path)));
  }
  LayoutFile file = part.files.front();
  file.path = path;
  for (Segment& segment : file.segments) segment.entry = indices[segment.entry];
  return file;
}

void MergedSource::add_main_file(const std::vector<const TensorFile*>& shards) {
  ByteSpan header = shards.front()->source().header;
  if (shards.size() > 1) {
    Json entries = Json::object();
    std::uint64_t end = 0;
    for (const TensorFile* const shard : shards) {
      add_entries(shard->source().header, end, entries);
      for (const SourceTensor& tensor : shard->source().tensors) end += tensor.bytes();
    }
    header = header_ = with_length(entries.dump());
    if (header.size() - safetensors::kLengthBytes > safetensors::kMaxTextBytes) return;
  }
  LayoutFile file = add(interleaved(header, {}), "", std::nullopt);
  for (std::size_t i = 0; i < weight_count_; ++i)
    file.segments.push_back({i, source_.tensors[i].bytes()});
  source_.files.push_back(std::move(file));
}

}  // namespace gradwire::cli
