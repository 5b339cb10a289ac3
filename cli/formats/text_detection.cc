#include "formats/text_detection.h"

#include <algorithm>
#include <bit>
#include <set>
#include <string_view>

#include "files/io/text.h"

namespace gradwire::cli {
namespace {

ByteSpan text_sample(ByteSpan bytes) {
  return bytes.first(std::min<std::size_t>(bytes.size(), 65536));
}

/// Logs contain the escape character.
bool is_ascii_text(std::uint32_t c) {
  return (c >= ' ' && c <= '~') || (c >= '\t' && c <= '\r') || c == 0x1b;
}

bool is_number_table(std::string_view text) {
  return text.find_first_not_of("0123456789+-.eE,;[] \t\r\n") == std::string_view::npos &&
         text.find_first_of("0123456789") != std::string_view::npos &&
         text.find_first_of(",; \t\r\n") != std::string_view::npos;
}

bool ends_like_text(std::uint32_t first, std::uint32_t last) {
  return last == '\n' || (first == '{' && last == '}') || (first == '[' && last == ']');
}

std::size_t distinct_elements(ByteSpan bytes, std::size_t width) {
  std::set<std::string_view> elements;
  for (std::size_t at = 0; at + width <= bytes.size(); at += width)
    elements.insert(as_text(bytes).substr(at, width));
  return elements.size();
}

/// A real array is printable only if it is tiny, or its values are few or close to each other.
bool varies_like_text(ByteSpan bytes, std::size_t width) {
  int lowest = 127;
  int highest = 0;
  for (std::size_t at = width - 1; at < bytes.size(); at += width) {
    lowest = std::min(lowest, bytes[at] % 128);  // This byte has the sign and the exponent.
    highest = std::max(highest, bytes[at] % 128);
  }
  return bytes.size() >= 32 && highest - lowest > 8 &&
         distinct_elements(bytes, width) > std::min<std::size_t>(12, bytes.size() / width / 2);
}

/// A few bytes may be invalid as UTF-8, like the accents of Latin-1.
bool has_only_characters(ByteSpan bytes) {
  const std::size_t allowed = bytes.size() < 128 ? 0 : bytes.size() / 8;
  std::size_t invalid = 0;
  while (!bytes.empty()) {
    const auto length = static_cast<std::size_t>(std::countl_one(bytes[0]));
    if (length == 0 && !is_ascii_text(bytes[0])) return false;
    const bool is_sequence =
        length >= 2 && length <= std::min<std::size_t>(4, bytes.size()) &&
        std::ranges::all_of(bytes.subspan(1, length - 1), [](int c) { return c / 64 == 2; });
    invalid += length > 0 && !is_sequence ? 1 : 0;
    bytes = bytes.subspan(is_sequence ? length : 1);
  }
  return invalid <= allowed;
}

bool is_narrow_text(ByteSpan bytes, DType dtype) {
  const ByteSpan sample = text_sample(bytes);
  if (!has_only_characters(sample)) return false;
  const std::size_t width = element_size(dtype);
  const bool is_table = is_number_table(as_text(sample));
  const bool is_closed = ends_like_text(bytes.front(), bytes.back());
  // A value that ends in a newline is about 1e-32, but an ordinary 2e-4 in f16.
  if (bytes.size() < 16 || distinct_elements(sample, width) == 1)
    return is_table && is_closed && dtype != DType::f16;
  return is_table || is_closed || varies_like_text(sample, width);
}

bool is_wide_text(ByteSpan bytes, std::size_t width, std::endian order, DType dtype) {
  const auto unit_at = [&](std::size_t at) {
    std::uint32_t unit = 0;
    for (std::size_t i = 0; i < width; ++i)
      unit = unit << 8U | bytes[at + (order == std::endian::big ? i : width - 1 - i)];
    return unit;
  };
  const ByteSpan sample = text_sample(bytes);
  const std::size_t units = sample.size() / width;
  if (units < 8) return false;
  std::size_t ascii = 0;
  for (std::size_t i = 0; i < units; ++i) {
    const std::uint32_t unit = unit_at(i * width);
    if (unit < 128 && !is_ascii_text(unit)) return false;
    ascii += unit < 128 ? 1 : 0;
  }
  constexpr std::uint32_t kByteOrderMark = 0xfeff;
  if (unit_at(0) == kByteOrderMark) return ascii > units / 64;
  if (ascii < units * 3 / 4 || distinct_elements(sample, width) < 3) return false;
  if (ends_like_text(unit_at(0), unit_at(bytes.size() - width))) return true;
  // Big-endian characters are round values. Little-endian ones are positive subnormals, which fill
  // a real array only in f16.
  return order == std::endian::little &&
         (dtype != DType::f16 || as_text(sample).find('\n') != std::string_view::npos);
}

}  // namespace

bool is_text_file(ByteSpan bytes, DType dtype) {
  for (const std::endian order : {std::endian::little, std::endian::big}) {
    if (is_wide_text(bytes, 2, order, dtype) || is_wide_text(bytes, 4, order, dtype)) return true;
  }
  return !bytes.empty() && is_narrow_text(bytes, dtype);
}

bool has_text_header(ByteSpan bytes, DType dtype) {
  const ByteSpan sample = text_sample(bytes);
  const ByteSpan header(sample.begin(), std::ranges::find_if_not(sample, is_ascii_text));
  return as_text(header).find_first_of("\n\"") != std::string_view::npos &&
         varies_like_text(header, element_size(dtype));
}

}  // namespace gradwire::cli
