#include "commands/options.h"

#include <algorithm>
#include <cctype>
#include <charconv>
#include <cstdlib>
#include <optional>
#include <string_view>

#include <fmt/format.h>

#include "base/threads/cores.h"
#include "gradwire/methods.h"
#include "io/errors.h"

namespace gradwire::cli {
namespace {

std::string_view trimmed(std::string_view text) {
  text.remove_prefix(std::min(text.find_first_not_of(' '), text.size()));
  return text.substr(0, text.find_last_not_of(' ') + 1);
}

std::optional<std::uint64_t> parse_number(std::string_view text) {
  text = trimmed(text);
  std::uint64_t number = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), number);
  if (error != std::errc() || end != text.data() + text.size()) return std::nullopt;
  return number;
}

/// Whether the flags describe the file as a raw array, or agree with a tensor in it.
bool applies_to(const RawLayout& layout, const InputFile& file) {
  if (may_be_raw(file)) return true;
  try {
    const InputBytes input(file.path);
    return std::ranges::any_of(read_source(file, input.bytes(), layout, Inflate::always).tensors,
                               [&](const SourceTensor& t) {
                                 return t.dtype == layout.dtype &&
                                        layout.shape.value_or(t.shape) == t.shape;
                               });
  } catch (const Error&) {
    return true;  // the command itself reports the file
  }
}

}  // namespace

CompressOptions compress_options(const CodecFlags& flags) {
  CompressOptions options;
  options.level = flags.level;
  options.checksum = !flags.no_checksum;
  options.threads = thread_count(flags.threads);
  return options;
}

CompressOptions lossless_options(const std::string& method, const CodecFlags& flags) {
  const CompressOptions options = parse_method(method, compress_options(flags));
  if (flags.has_level && (options.coder == Coder::hhuff || options.coder == Coder::dhuff)) {
    report("", fmt::format(
                   "warning: --level (or --fast, --best, -0 to -3) has no effect with --method {}",
                   name_of(options.coder)));
  }
  return options;
}

const char* name_of(Coder coder) {
  switch (coder) {
    case Coder::automatic:
      break;
    case Coder::huffman:
      return "huffman";
    case Coder::ans:
      return "ans";
    case Coder::stored:
      return "stored";
    case Coder::dhuff:
      return "dhuff";
    case Coder::hhuff:
      return "hhuff";
  }
  return "auto";
}

const char* name_of(Tables tables) {
  switch (tables) {
    case Tables::hybrid:
      break;
    case Tables::dynamic:
      return "dynamic";
    case Tables::fixed:
      return "static";
    case Tables::gennorm:
      return "gennorm";
  }
  return "hybrid";
}

RawLayout raw_layout(const RawFlags& flags, const InputSet& inputs) {
  RawLayout layout;
  if (!flags.dtype.empty()) layout.dtype = parse_dtype(flags.dtype);
  if (!flags.shape.empty()) layout.shape = parse_shape(flags.shape);
  if (layout.dtype && !inputs.is_resumed &&
      std::ranges::none_of(inputs.files,
                           [&](const InputFile& file) { return applies_to(layout, file); })) {
    fail(ErrorKind::invalid_argument,
         "--dtype and --shape describe raw files; they cannot convert folders, .safetensors or "
         ".npy files with a header");
  }
  return layout;
}

DecompressOptions decompress_options(const DecodeFlags& flags) {
  DecompressOptions options;
  options.threads = thread_count(flags.threads);
  if (!flags.max_output.empty()) options.max_output = parse_byte_count(flags.max_output);
  if (!flags.max_output.empty() && options.max_output == 0) {
    fail(ErrorKind::invalid_argument, "--max-output must be at least 1 byte");
  }
  return options;
}

int thread_count(int threads) {
  if (threads > 0) return threads;
  return std::clamp(usable_cores(), 1, kMostThreads);
}

std::uint64_t parse_byte_count(const std::string& text) {
  constexpr std::string_view kUnits = "KMGT";
  constexpr double kMost = 4.0e18;
  std::string upper = text;
  for (char& c : upper) c = static_cast<char>(std::toupper(static_cast<unsigned char>(c)));
  char* end = nullptr;
  double number = std::strtod(upper.c_str(), &end);
  std::string_view unit = trimmed(end);
  if (unit.ends_with('B')) unit.remove_suffix(1);
  if (unit.ends_with('I')) unit.remove_suffix(1);
  const std::size_t power = unit.empty() ? 0 : kUnits.find(unit) + 1;
  for (std::size_t i = 0; i < power && power <= kUnits.size(); ++i) number *= 1024;
  const bool is_number = end != upper.c_str() && number >= 0 && number <= kMost;
  if (!is_number || unit.size() > 1 || (!unit.empty() && power == 0)) {
    fail(ErrorKind::invalid_argument,
         fmt::format("'{}' is not a size; write bytes, or 64K, 1.5M, 2G", printable(text)));
  }
  return static_cast<std::uint64_t>(number);
}

std::uint64_t parse_budget(const std::string& text, std::uint64_t input_bytes) {
  if (!trimmed(text).ends_with('%')) return parse_byte_count(text);
  char* end = nullptr;
  const double percent = std::strtod(text.c_str(), &end);
  if (trimmed(end) != "%" || !(percent > 0 && percent <= 100)) {
    fail(ErrorKind::invalid_argument,
         fmt::format("--budget {}: a share must be above 0% and at most 100%", printable(text)));
  }
  return static_cast<std::uint64_t>(static_cast<double>(input_bytes) * percent / 100);
}

std::optional<std::uint64_t> parse_version(const std::string& text) {
  const std::optional<std::uint64_t> number = parse_number(text);
  if (number || text == "latest") return number;
  fail(ErrorKind::invalid_argument,
       fmt::format("{} is not a version; give a number or 'latest'", in_quotes(text)));
}

std::vector<std::uint64_t> parse_shape(const std::string& text) {
  std::vector<std::uint64_t> shape;
  std::string_view list = trimmed(text);
  if (list.starts_with("torch.Size(")) list.remove_prefix(list.find('('));
  for (const std::string_view pair : {"()", "[]"}) {
    if (list.starts_with(pair[0]) && list.ends_with(pair[1]))
      list = trimmed(list.substr(1, list.size() - 2));
  }
  if (list.size() > 1 && list.ends_with(',')) list.remove_suffix(1);
  for (std::size_t begin = 0; begin <= list.size() && !list.empty();) {
    const std::size_t end = std::min(list.find_first_of(",xX*", begin), list.size());
    const auto dimension = parse_number(list.substr(begin, end - begin));
    if (!dimension) {
      fail(ErrorKind::invalid_argument,
           fmt::format("--shape {}: expected dimensions such as 1024,768 or 1024x768",
                       printable(text)));
    }
    shape.push_back(*dimension);
    begin = end + 1;
  }
  if (shape.size() > kMostDimensions) {
    fail(ErrorKind::invalid_argument,
         fmt::format("--shape has {} dimensions, at most {} are allowed", shape.size(),
                     kMostDimensions));
  }
  return shape;
}

std::pair<std::uint64_t, std::uint64_t> parse_range(const std::string& text, std::uint64_t count) {
  const std::size_t colon = text.find(':');
  const std::string_view view = text;
  std::optional<std::uint64_t> first = 0;
  std::optional<std::uint64_t> last = count;
  if (colon == std::string::npos) first.reset();
  if (colon != std::string::npos && colon > 0) first = parse_number(view.substr(0, colon));
  if (colon != std::string::npos && colon + 1 < text.size()) {
    last = parse_number(view.substr(colon + 1));
  }
  if (!first || !last) {
    fail(ErrorKind::invalid_argument,
         fmt::format("--range {}: expected A:B, for elements A to B - 1", printable(text)));
  }
  if (*first > *last || *last > count) {
    fail(ErrorKind::invalid_argument,
         fmt::format("--range {}: the tensor has elements 0:{}", printable(text), count));
  }
  return {*first, *last};
}

}  // namespace gradwire::cli
