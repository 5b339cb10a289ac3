#include <algorithm>
#include <cctype>
#include <utility>

#include <fmt/format.h>
#include <fmt/ranges.h>
#include <nlohmann/json.hpp>

#include "formats/frame_file.h"
#include "formats/safetensors_header.h"

namespace gradwire::cli {
namespace {

/// safetensors has the same words in capitals.
std::string safetensors_dtype(DType dtype) {
  std::string name(dtype_name(dtype));
  std::transform(name.begin(), name.end(), name.begin(),
                 [](unsigned char c) { return static_cast<char>(std::toupper(c)); });
  return name;
}

std::string json_string(const std::string& text) {
  return nlohmann::json(text).dump(-1, ' ', false, nlohmann::json::error_handler_t::replace);
}

}  // namespace

std::string valid_utf8(const std::string& text) {
  return nlohmann::json::parse(json_string(text)).get<std::string>();
}

std::vector<std::uint8_t> with_length(std::string text) {
  constexpr std::size_t kAlignment = 8;
  text.append((kAlignment - text.size() % kAlignment) % kAlignment, ' ');
  std::vector<std::uint8_t> header;
  for (unsigned i = 0; i < 8; ++i) {
    header.push_back(static_cast<std::uint8_t>(std::uint64_t{text.size()} >> (8 * i)));
  }
  header.insert(header.end(), text.begin(), text.end());
  return header;
}

std::vector<std::uint8_t> safetensors_header(std::span<const TensorInfo> tensors,
                                             std::string_view metadata) {
  std::string text = metadata.empty() ? "{" : fmt::format(R"({{"__metadata__":{})", metadata);
  std::uint64_t begin = 0;
  for (const TensorInfo& tensor : tensors) {
    const std::uint64_t end = begin + tensor.original_bytes;
    std::string dtype = safetensors_dtype(tensor.dtype);
    std::vector<std::uint64_t> shape = tensor.shape;
    if (dtype == "F4X2") {  // safetensors counts the values, not their pairs
      dtype = "F4";
      if (shape.empty()) shape.push_back(1);
      shape.back() *= 2;
    }
    text += fmt::format(R"({}{}:{{"dtype":"{}","shape":[{}],"data_offsets":[{},{}]}})",
                        text.size() > 1 ? "," : "", json_string(tensor.name), dtype,
                        fmt::join(shape, ","), begin, end);
    begin = end;
  }
  text += "}";
  return with_length(std::move(text));
}

}  // namespace gradwire::cli
