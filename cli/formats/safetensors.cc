// Takes .safetensors files apart: u64 header length, JSON, data. Published with the format are the
// rules that the data of the tensors neither overlap nor leave holes.
#include "gradwire/safetensors.h"

#include <algorithm>
#include <array>
#include <string_view>
#include <utility>

#include <fmt/format.h>

#include "formats/source.h"
#include "io/errors.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

struct KnownType {
  std::string_view name;
  unsigned bits;
};

/// All of safetensors 0.6; those that gradwire has no id for are stored as bytes.
constexpr std::array<KnownType, 22> kKnownTypes{{
    {"F64", 64},    {"F32", 32},    {"F16", 16},        {"BF16", 16},       {"F8_E4M3", 8},
    {"F8_E5M2", 8}, {"I64", 64},    {"I32", 32},        {"I16", 16},        {"I8", 8},
    {"U64", 64},    {"U32", 32},    {"U16", 16},        {"U8", 8},          {"BOOL", 8},
    {"C64", 64},    {"F8_E8M0", 8}, {"F8_E4M3FNUZ", 8}, {"F8_E5M2FNUZ", 8}, {"F6_E2M3", 6},
    {"F6_E3M2", 6}, {"F4", 4},
}};

const KnownType* find_type(std::string_view name) {
  const auto* const found = std::find_if(kKnownTypes.begin(), kKnownTypes.end(),
                                         [&](const KnownType& type) { return type.name == name; });
  return found == kKnownTypes.end() ? nullptr : found;
}

[[noreturn]] void refuse(const safetensors::ListedTensor& entry, const std::string& what) {
  fail(ErrorKind::corrupt, fmt::format("tensor {} (safetensors header, byte {}): {}",
                                       in_quotes(entry.name), entry.place, what));
}

/// The JSON text; checks the length in front of it.
std::span<const std::uint8_t> header_text(std::span<const std::uint8_t> bytes) {
  if (bytes.size() < safetensors::kLengthBytes) {
    fail(ErrorKind::truncated,
         fmt::format("not a safetensors file: {} bytes, the header's length alone takes {}",
                     bytes.size(), safetensors::kLengthBytes));
  }
  std::uint64_t length = 0;
  for (unsigned i = 0; i < safetensors::kLengthBytes; ++i)
    length |= std::uint64_t{bytes[i]} << (8 * i);
  if (length > safetensors::kMaxTextBytes) {
    fail(
        ErrorKind::corrupt,
        fmt::format("not a safetensors file: header length at byte 0 is {}, at most {} are allowed",
                    length, safetensors::kMaxTextBytes));
  }
  if (length > bytes.size() - safetensors::kLengthBytes) {
    fail(ErrorKind::truncated,
         fmt::format("safetensors header length at byte 0 is {}, but only {} bytes follow", length,
                     bytes.size() - safetensors::kLengthBytes));
  }
  return bytes.subspan(safetensors::kLengthBytes, length);
}

void check_length(const safetensors::ListedTensor& entry, unsigned bits, std::uint64_t length) {
  const std::optional<std::uint64_t> wanted = checked_product(entry.shape, bits);
  const std::string what =
      fmt::format("{} of shape {}", printable(entry.dtype), shape_text(entry.shape));
  if (!wanted) refuse(entry, what + " is too large to exist");
  if (*wanted % 8 != 0) refuse(entry, what + " ends within a byte");
  if (*wanted / 8 != length) {
    refuse(entry, fmt::format("{} takes {} bytes, data_offsets [{}, {}] hold {}", what, *wanted / 8,
                              entry.offsets[0], entry.offsets[1], length));
  }
}

/// Nothing for the types that gradwire has no id for.
std::optional<DType> own_dtype(const KnownType& type) {
  try {
    return parse_dtype(type.name);
  } catch (const Error&) {
    return std::nullopt;
  }
}

SourceTensor tensor_of(safetensors::ListedTensor entry, std::span<const std::uint8_t> data) {
  const std::uint64_t length = entry.offsets[1] - entry.offsets[0];
  const KnownType* const type = find_type(entry.dtype);
  if (type != nullptr) check_length(entry, type->bits, length);
  SourceTensor tensor{
      std::move(entry.name), DType::u8, {length}, data.subspan(entry.offsets[0], length)};
  const std::optional<DType> dtype = type == nullptr ? std::nullopt : own_dtype(*type);
  if (!dtype) return tensor;
  if (type->bits == 4) {  // an element of ours is a pair along the last dimension
    if (entry.shape.back() % 2 != 0) return tensor;
    entry.shape.back() /= 2;
  }
  tensor.dtype = *dtype;
  tensor.shape = std::move(entry.shape);
  if (tensor.shape.size() > kMostDimensions) tensor.shape = {length / element_size(*dtype)};
  return tensor;
}

/// Offsets lie in the data, each tensor begins where the one before ends.
void check_places(const std::vector<safetensors::ListedTensor>& entries, std::uint64_t start,
                  std::uint64_t size) {
  std::uint64_t end = 0;
  for (const safetensors::ListedTensor& entry : entries) {
    const std::string offsets =
        fmt::format("data_offsets [{}, {}]", entry.offsets[0], entry.offsets[1]);
    if (entry.offsets[1] < entry.offsets[0]) refuse(entry, offsets + " end before they begin");
    if (entry.offsets[1] > size) {
      refuse(entry, fmt::format("{} reach past the end of the file, whose data are {} bytes from "
                                "byte {} on",
                                offsets, size, start));
    }
    if (entry.offsets[0] < end) {
      refuse(entry, fmt::format("{} overlap another tensor, which ends at {} (byte {} of the file)",
                                offsets, end, start + end));
    }
    if (entry.offsets[0] > end) {
      refuse(entry, fmt::format("{} leave a hole of {} bytes before them, from byte {} of the file "
                                "on",
                                offsets, entry.offsets[0] - end, start + end));
    }
    end = entry.offsets[1];
  }
  if (end != size) {
    fail(ErrorKind::corrupt,
         fmt::format("{} bytes at byte {} belong to no tensor", size - end, start + end));
  }
}

}  // namespace

bool looks_like_safetensors(std::span<const std::uint8_t> bytes) {
  if (bytes.size() <= safetensors::kLengthBytes || bytes[safetensors::kLengthBytes] != '{')
    return false;
  return std::all_of(bytes.begin() + 4, bytes.begin() + 8, [](std::uint8_t b) { return b == 0; });
}

Source read_safetensors(std::span<const std::uint8_t> bytes) {
  const std::span<const std::uint8_t> text = header_text(bytes);
  std::vector<safetensors::ListedTensor> entries = safetensors::parse_header(as_text(text)).tensors;
  const std::uint64_t start = safetensors::kLengthBytes + text.size();
  const std::span<const std::uint8_t> data = bytes.subspan(start);
  check_places(entries, start, data.size());
  Source source{SourceKind::safetensors, bytes.first(start), {}};
  source.tensors.reserve(entries.size());
  for (safetensors::ListedTensor& entry : entries) {
    source.tensors.push_back(tensor_of(std::move(entry), data));
  }
  return source;
}

}  // namespace gradwire::cli
