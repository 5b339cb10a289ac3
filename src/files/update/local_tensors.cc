#include "store/local_tensors.h"

#include <filesystem>

#include "gradwire/hash.h"
#include "io/weight_names.h"

namespace gradwire::cli {

void LocalTensors::add_file(const std::string& path) {
  std::error_code error;
  if (is_standard_stream(path) || !std::filesystem::is_regular_file(path, error) ||
      !paths_.insert(std::filesystem::path(path).lexically_normal()).second)
    return;
  try {
    const ByteSpan bytes = files_.emplace_back(path).bytes();
    add_source(read_raw(bytes, DType::u8, std::nullopt));
    const InputFile file{.path = path, .below = "", .is_named = false};
    Source source = read_source(file, bytes, RawLayout(), Inflate::always);
    // In the version of a folder, the header of such a file is an entry too.
    if (source.kind != SourceKind::files) source = interleaved(bytes, {.tensors = source.tensors});
    add_source(std::move(source));
  } catch (const Error&) {
    return;
  }
}

void LocalTensors::add_model(const std::string& path) {
  add_file(path);
  std::error_code error;
  for (const auto& entry : std::filesystem::directory_iterator(path, error)) {
    if (parse_weight_name(entry.path())) add_file(entry.path());
  }
}

void LocalTensors::add_source(Source source) {
  const Source& kept = sources_.emplace_back(std::move(source));
  for (std::size_t i = 0; i < kept.entries(); ++i) {
    const SourceTensor& entry = kept.entry(i);
    owners_.emplace(&entry, &kept);
    if (entry.tie == 0) unhashed_.emplace(std::pair(entry.bytes(), entry.name), &entry);
  }
}

const SourceTensor* LocalTensors::find(const std::string& name, std::uint64_t bytes,
                                       std::uint64_t hash) {
  Bytes scratch;
  while (!hashed_.contains({bytes, hash})) {
    auto next = unhashed_.find({bytes, name});
    if (next == unhashed_.end()) next = unhashed_.lower_bound({bytes, ""});
    if (next == unhashed_.end() || next->first.first != bytes) return nullptr;
    const SourceTensor* const tensor = unhashed_.extract(next).mapped();
    try {
      hashed_.emplace(std::pair(bytes, xxh3_64_in_parts(tensor->view(scratch).data, release_pages)),
                      tensor);
    } catch (const Error&) {
      continue;  // a damaged zip member
    }
  }
  return hashed_.at({bytes, hash});
}

const SourceTensor* LocalTensors::unread_beside(const SourceTensor& neighbor,
                                                const std::string& name,
                                                std::uint64_t bytes) const {
  for (auto [at, end] = unhashed_.equal_range({bytes, name}); at != end; ++at) {
    if (at->second->is_plain() && owners_.at(at->second) == owners_.at(&neighbor))
      return at->second;
  }
  return nullptr;
}

}  // namespace gradwire::cli
