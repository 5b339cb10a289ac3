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
#include "store/system_calls.h"

namespace gradwire::safetensors {
namespace {

std::string json_text(const nlohmann::json& value) {
  return value.dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
}

std::uint64_t elements_of(const std::vector<std::uint64_t>& shape) {
  return std::accumulate(shape.begin(), shape.end(), std::uint64_t{1}, std::multiplies<>());
}

std::string header_text(const std::vector<Entry>& entries, const Metadata& metadata) {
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
  return text;
}

void check_entry(const Entry& entry) {
  if (entry.name == "__metadata__") {
    fail(
        ErrorKind::unsupported,
        "a .safetensors file cannot hold a tensor named '__metadata__', which the format reserves");
  }
  // The library multiplies the dimensions in order, also those of an empty tensor.
  std::uint64_t product = 1;
  for (const std::uint64_t length : entry.shape) {
    if (__builtin_mul_overflow(product, length, &product))
      fail(ErrorKind::limit, "a .safetensors file cannot hold the shape of '{}'", entry.name);
  }
}

/// Returns fewer bytes if the file ends before.
std::string start_of_file(const std::filesystem::path& path, std::uint64_t size) {
  std::ifstream file(path, std::ios::binary);
  std::string bytes(size, ' ');
  bytes.resize(file.read(bytes.data(), std::ssize(bytes)).gcount());
  if (file.bad() || !file.is_open())
    throw std::filesystem::filesystem_error("", path, {errno, std::generic_category()});
  return bytes;
}

/// `length` is what the file states, and `start` has the first bytes of the file.
std::optional<Header> header_in(std::string_view start, std::uint64_t length) try {
  const std::string_view text = start.substr(std::min(kLengthBytes, start.size()));
  Listing listing = parse_header(text, true);
  bool is_valid = listing.json_bytes <= length && length <= text.size() &&
                  text.find_first_not_of(" \t\r\n", listing.json_bytes) >= length;
  Header header;
  header.metadata = std::move(listing.metadata);
  std::uint64_t end = 0;
  for (ListedTensor& tensor : listing.tensors) {
    is_valid = is_valid && tensor.offsets[0] == end && tensor.offsets[1] >= end;
    end = tensor.offsets[1];
    header.entries.push_back({
        .name = std::move(tensor.name),
        .dtype = std::move(tensor.dtype),
        .shape = std::move(tensor.shape),
        .bytes = end - tensor.offsets[0],
    });
  }
  if (is_valid) header.bytes.assign(start.begin(), start.begin() + kLengthBytes + length);
  return header;
} catch (const Error&) {
  return std::nullopt;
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

std::uint64_t header_size(const std::vector<Entry>& entries) {
  return kLengthBytes + header_text(entries, {}).size();
}

Header make_header(std::vector<Entry> entries, Metadata metadata) {
  for (const Entry& entry : entries) check_entry(entry);
  const std::string text = header_text(entries, metadata);
  if (text.size() > kMaxTextBytes) {
    fail(ErrorKind::limit,
         "a .safetensors file cannot hold these {} tensors: its header would have {} bytes, and "
         "the format allows {}",
         entries.size(), text.size(), kMaxTextBytes);
  }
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

std::optional<Header> read_header(const std::filesystem::path& path) try {
  const std::optional<struct stat> status = staging::status_of(path);
  if (!status || !S_ISREG(status->st_mode)) return std::nullopt;
  const std::string first = start_of_file(path, kLengthBytes + 1);
  if (first.find_first_of("{ \t\r\n", kLengthBytes) == std::string::npos) return std::nullopt;
  std::uint64_t length = 0;
  for (unsigned i = 0; i < kLengthBytes; ++i)
    length |= std::uint64_t{static_cast<std::uint8_t>(first[i])} << (8 * i);
  const auto limit = std::min<std::uint64_t>(status->st_size, kMaxTextBytes);
  if (length <= limit) {
    if (auto header = header_in(start_of_file(path, kLengthBytes + length), length)) return header;
  }
  // If only the length is damaged, the text still tells which tensors the file should have.
  return header_in(start_of_file(path, kLengthBytes + limit), length);
} catch (const std::filesystem::filesystem_error& error) {
  fail(ErrorKind::io, "cannot read {}: {}", path.string(), error.code().message());
}

}  // namespace gradwire::safetensors
