#include "files/versions/local_tensors.h"

#include <algorithm>
#include <set>

#include "files/io/weight_names.h"
#include "gradwire/hash.h"

namespace gradwire::files {
namespace {

namespace fs = std::filesystem;

LocalTensor joined_tensor(const std::string& name, const std::vector<ByteSpan>& pieces) {
  LocalTensor tensor{.name = name, .data = pieces.front()};
  for (const ByteSpan piece : pieces) tensor.bytes += piece.size();
  if (pieces.size() > 1) tensor.gather = [pieces](auto out) { concatenate(pieces, out); };
  return tensor;
}

}  // namespace

void LocalTensor::copy_to(std::span<std::uint8_t> out) const {
  gather ? gather(out) : concatenate({&data, 1}, out);
}

std::uint64_t LocalTensor::hash() {
  if (known_hash) return *known_hash;
  Bytes scratch(gather ? bytes : 0);
  if (gather) gather(scratch);
  return known_hash.emplace(xxh3_64_in_parts(gather ? scratch : data, release_pages));
}

void LocalTensors::add(File& file, LocalTensor tensor) {
  tensor.file = &file;
  LocalTensor& kept = file.tensors.emplace_back(std::move(tensor));
  unhashed_.emplace(std::pair(kept.bytes, kept.name), &kept);
}

LocalTensors::File* LocalTensors::add_file(const fs::path& path) try {
  std::error_code error;
  if (!fs::is_regular_file(path, error)) return nullptr;
  const auto [at, is_new] = files_.try_emplace(path.lexically_normal(), path);
  File& file = at->second;
  if (!is_new) return &file;
  const ByteSpan bytes = file.mapping.bytes();
  std::optional<safetensors::Header> header = safetensors::read_header(path);
  if (header && !header->bytes.empty() && header->bytes.size() <= bytes.size()) {
    ByteSpan rest = bytes.subspan(header->bytes.size());
    for (const safetensors::Entry& entry : header->entries) {
      if (entry.bytes > rest.size()) return &file;
      add(file, joined_tensor(entry.name, {rest.first(entry.bytes)}));
      rest = rest.subspan(entry.bytes);
    }
    // In the version of a folder, the header is an entry too.
    add(file, joined_tensor("", {bytes.first(header->bytes.size())}));
    file.is_safetensors = true;
    file.entries = std::move(header->entries);
  }
  add(file, joined_tensor(std::string(kSingleName), {bytes}));
  if (!file.is_safetensors && parse_) {
    for (LocalTensor& tensor : parse_(path, bytes)) add(file, std::move(tensor));
  }
  return &file;
} catch (const Error&) {
  return nullptr;
}

void LocalTensors::add_model(const fs::path& path) {
  add_file(path);
  std::error_code error;
  for (const auto& entry : fs::directory_iterator(path, error)) {
    if (parse_weight_name(entry.path())) add_file(entry.path());
  }
}

void LocalTensors::add_earlier(const fs::path& path, const FrameFile& frame,
                               const LayoutFile& published) {
  File* const file = add_file(path);
  if (file == nullptr || file->is_safetensors || parse_) return;
  const ByteSpan bytes = file->mapping.bytes();
  std::uint64_t size = 0;
  for (const Segment& segment : published.segments) size += segment.bytes;
  // A header of another length shifts everything after it. A shift to the left wraps around.
  for (std::uint64_t at : std::set<std::uint64_t>{0, bytes.size() - size}) {
    std::map<std::size_t, std::vector<ByteSpan>> pieces;
    for (const Segment& segment : published.segments) {
      if (frame.is_delta(segment.entry) && at <= bytes.size() && segment.bytes <= bytes.size() - at)
        pieces[segment.entry].push_back(bytes.subspan(at, segment.bytes));
      at += segment.bytes;
    }
    for (const auto& [entry, parts] : pieces)
      add(*file, joined_tensor(frame.info(entry).name, parts));
  }
}

const LocalTensor* LocalTensors::find(const std::string& name, std::uint64_t bytes,
                                      std::uint64_t hash) {
  while (!hashed_.contains({bytes, hash})) {
    auto next = unhashed_.find({bytes, name});
    if (next == unhashed_.end()) next = unhashed_.lower_bound({bytes, ""});
    if (next == unhashed_.end() || next->first.first != bytes) return nullptr;
    LocalTensor* const tensor = unhashed_.extract(next).mapped();
    try {
      hashed_.emplace(std::pair(bytes, tensor->hash()), tensor);
    } catch (const Error&) {
      continue;  // a damaged zip member
    }
  }
  return hashed_.at({bytes, hash});
}

const LocalTensor* LocalTensors::unread_beside(const LocalTensor& neighbor, const std::string& name,
                                               std::uint64_t bytes) const {
  for (auto [at, end] = unhashed_.equal_range({bytes, name}); at != end; ++at) {
    const LocalTensor& tensor = *at->second;
    if (!tensor.gather && !tensor.known_hash && tensor.file == neighbor.file) return &tensor;
  }
  return nullptr;
}

}  // namespace gradwire::files
