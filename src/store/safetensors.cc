#include "gradwire/safetensors.h"

#include <algorithm>
#include <cctype>
#include <cerrno>
#include <fstream>
#include <functional>
#include <numeric>
#include <system_error>

#include <nlohmann/json.hpp>

#include "base/fail.h"

namespace gradwire::safetensors {
namespace {

constexpr unsigned kLengthBytes = 8;
constexpr std::uint64_t kMaxTextBytes = 100'000'000;  // This is the format's own limit.

std::string json_text(const nlohmann::json& value) {
  return value.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
}

std::uint64_t elements_of(const std::vector<std::uint64_t>& shape) {
  return std::accumulate(shape.begin(), shape.end(), std::uint64_t{1}, std::multiplies<>());
}

/// Returns whether the data have neither gaps nor overlaps. Throws nlohmann's errors.
bool add_entries(const nlohmann::json& text, Header& header) {
  using Offsets = std::pair<std::uint64_t, std::uint64_t>;
  std::multimap<Offsets, Entry> by_offsets;
  for (const auto& [name, value] : text.get_ref<const nlohmann::json::object_t&>()) {
    if (name == "__metadata__") {
      for (const auto& item : value.items()) {
        if (item.value().is_string()) item.value().get_to(header.metadata[item.key()]);
      }
      continue;
    }
    const auto offsets = value.at("data_offsets").get<Offsets>();
    Entry entry{.name = name, .dtype = {}, .shape = {}, .bytes = offsets.second - offsets.first};
    value.at("dtype").get_to(entry.dtype);
    value.at("shape").get_to(entry.shape);
    by_offsets.emplace(offsets, std::move(entry));
  }
  bool is_contiguous = true;
  std::uint64_t end = 0;
  for (auto& [offsets, entry] : by_offsets) {
    is_contiguous = is_contiguous && offsets.first == end && offsets.second >= end;
    end = offsets.second;
    header.entries.push_back(std::move(entry));
  }
  return is_contiguous;
}

/// Returns nothing unless the stated length covers exactly one JSON value and its padding.
std::vector<std::uint8_t> header_bytes(std::ifstream& file) {
  std::uint64_t length = 0;
  file.seekg(0);
  for (unsigned i = 0; i < kLengthBytes; ++i)
    length |= static_cast<std::uint64_t>(file.get()) << (8 * i);
  if (length > kMaxTextBytes) return {};
  std::string bytes(kLengthBytes + length, ' ');
  if (!file.seekg(0).read(bytes.data(), std::ssize(bytes)) ||
      bytes.find('\0', kLengthBytes) != std::string::npos ||
      !nlohmann::json::accept(bytes.substr(kLengthBytes)))
    return {};
  return {bytes.begin(), bytes.end()};
}

}  // namespace

Entry entry_for(std::string name, DType dtype, std::vector<std::uint64_t> shape) {
  const std::uint64_t bytes = elements_of(shape) * element_size(dtype);
  std::string word(dtype_name(dtype));
  for (char& letter : word) letter = static_cast<char>(std::toupper(letter));
  if (dtype == DType::f4x2) {  // safetensors counts the values, not their pairs.
    word = "F4";
    if (shape.empty()) shape.push_back(1);
    shape.back() *= 2;
  }
  return {.name = std::move(name), .dtype = word, .shape = std::move(shape), .bytes = bytes};
}

Header make_header(std::vector<Entry> entries, Metadata metadata) {
  std::string text = metadata.empty() ? "{" : R"({"__metadata__":)" + json_text(metadata);
  std::uint64_t begin = 0;
  for (const Entry& entry : entries) {
    text += formatted(R"({}{}:{{"dtype":"{}","shape":[{}],"data_offsets":[{},{}]}})",
                      text.size() > 1 ? "," : "", json_text(entry.name), entry.dtype,
                      joined(entry.shape, ","), begin, begin + entry.bytes);
    begin += entry.bytes;
  }
  text += '}';
  while (text.size() % kLengthBytes != 0) text += ' ';
  Header header{.entries = std::move(entries), .metadata = std::move(metadata), .bytes = {}};
  for (unsigned i = 0; i < kLengthBytes; ++i)
    header.bytes.push_back(static_cast<std::uint8_t>(std::uint64_t{text.size()} >> (8 * i)));
  header.bytes.insert(header.bytes.end(), text.begin(), text.end());
  return header;
}

Header make_aligned_header(std::vector<Entry> entries, Metadata metadata) {
  std::multimap<std::size_t, Entry, std::greater<>> by_width;
  for (Entry& entry : entries) {
    const std::size_t width = element_size(parse_dtype(entry.dtype));
    by_width.emplace(width, std::move(entry));
  }
  entries.clear();
  for (auto& [width, entry] : by_width) entries.push_back(std::move(entry));
  return make_header(std::move(entries), std::move(metadata));
}

std::optional<Header> read_header(const std::filesystem::path& path) {
  std::error_code error;
  if (!std::filesystem::is_regular_file(path, error)) return std::nullopt;
  std::ifstream file(path, std::ios::binary);
  if (!file) {
    fail(ErrorKind::io, "cannot open {}: {}", path.string(),
         std::generic_category().message(errno));
  }
  Header header;
  try {
    nlohmann::json text;
    file.seekg(kLengthBytes) >> text;
    if (add_entries(text, header)) header.bytes = header_bytes(file);
  } catch (const nlohmann::json::exception&) {
    return std::nullopt;
  }
  return header;
}

}  // namespace gradwire::safetensors
