#include "formats/npy.h"

#include <algorithm>
#include <array>
#include <cctype>
#include <charconv>
#include <optional>
#include <string_view>

#include <fmt/format.h>

#include "files/formats/deflate.h"
#include "formats/source.h"
#include "io/errors.h"
#include "io/text.h"

namespace gradwire::cli {
namespace {

constexpr std::string_view kMagic = "\x93NUMPY";
constexpr std::size_t kVersionAt = 6, kLengthAt = 8;
constexpr std::uint64_t kMostHeaderBytes = 1'000'000;

struct NpyType {
  std::string_view descr;
  DType dtype;
};

/// ml_dtypes writes its types as void ("V"). It has only one of two bytes, but many of one byte.
constexpr std::array<NpyType, 16> kTypes{{
    {"<f4", DType::f32},
    {"<V2", DType::bf16},
    {"<f2", DType::f16},
    {"<f8", DType::f64},
    {"<c8", DType::c64},
    {"|i1", DType::i8},
    {"|u1", DType::u8},
    {"<i2", DType::i16},
    {"<u2", DType::u16},
    {"<i4", DType::i32},
    {"<u4", DType::u32},
    {"<i8", DType::i64},
    {"<u8", DType::u64},
    {"|b1", DType::boolean},
    {"<V1", DType::f8_e4m3},
    {"<f1", DType::f8_e5m2},
}};

struct NpyParts {
  std::span<const std::uint8_t> text, data;
  std::size_t start = 0;  ///< of the text
};

/// Magic, version and header length.
NpyParts layout_of(std::span<const std::uint8_t> bytes) {
  if (!looks_like_npy(bytes)) {
    fail(bytes.size() < kMagic.size() ? ErrorKind::truncated : ErrorKind::corrupt,
         "not a .npy file: \\x93NUMPY is missing at byte 0");
  }
  if (bytes.size() < kLengthAt) fail(ErrorKind::truncated, "npy header ends before its version");
  const unsigned version = bytes[kVersionAt];
  if (version < 1 || version > 3) {
    fail(ErrorKind::unsupported,
         fmt::format("npy version {} at byte {}; 1 to 3 are known", version, kVersionAt));
  }
  const std::size_t length_bytes = version == 1 ? 2 : 4;
  const std::size_t start = kLengthAt + length_bytes;
  if (bytes.size() < start) fail(ErrorKind::truncated, "npy header ends before its length");
  std::uint64_t length = 0;
  for (std::size_t i = 0; i < length_bytes; ++i) {
    length |= std::uint64_t{bytes[kLengthAt + i]} << (8 * i);
  }
  if (length > bytes.size() - start) {
    fail(ErrorKind::truncated, fmt::format("npy header length at byte {} is {}, but only {} follow",
                                           kLengthAt, length, bytes.size() - start));
  }
  if (length > kMostHeaderBytes) {
    fail(ErrorKind::unsupported,
         fmt::format("npy header length at byte {} is {}, at most {} are taken", kLengthAt, length,
                     kMostHeaderBytes));
  }
  return {bytes.subspan(start, length), bytes.subspan(start + length), start};
}

/// Single bytes have no order, and = means ours.
bool is_known_order(char order) {
  return order == '<' || order == '>' || order == '|' || order == '=';
}

void refuse_layout(const NpyDict& dict) {
  if (dict.descr.size() < 3 && dict.descr != "|O") {
    fail(ErrorKind::corrupt, fmt::format("npy type {} is too short", in_quotes(dict.descr)));
  }
  if (dict.descr[1] == 'O') {
    fail(ErrorKind::unsupported,
         "npy arrays of Python objects hold pickles, no numbers; save numbers instead");
  }
  if (!is_known_order(dict.descr[0])) {
    fail(ErrorKind::corrupt, fmt::format("npy type {} has no byte order", in_quotes(dict.descr)));
  }
}

std::optional<DType> find_dtype(std::string_view descr) {
  // A layout can only reverse all bytes of an element, which would exchange its two parts.
  if (descr == ">c8") return std::nullopt;
  for (const NpyType& type : kTypes) {
    if (descr.substr(1) == type.descr.substr(1)) return type.dtype;
  }
  return std::nullopt;
}

/// Bytes of an element by the digits of its type: "<c16" has 16, "<U5" has 5 characters of 4 bytes.
std::uint64_t bytes_by_name(const std::string& descr) {
  constexpr std::uint32_t kMost = 1U << 28U;
  std::uint32_t size = 0;
  const std::string digits = descr.substr(2, descr.find('[') - 2);  // "<M8[ns]" has a unit
  const char* const last = digits.data() + digits.size();
  const auto [end, error] = std::from_chars(digits.data(), last, size);
  if (end != last || error != std::errc() || size > kMost) {
    fail(ErrorKind::unsupported, fmt::format("npy type {} is not known", in_quotes(descr)));
  }
  return descr[1] == 'U' ? std::uint64_t{size} * 4 : size;
}

std::uint64_t array_bytes(const NpyDict& dict, std::uint64_t element_bytes, std::size_t start,
                          std::size_t found) {
  const std::optional<std::uint64_t> wanted = checked_product(dict.shape, element_bytes);
  if (wanted && *wanted <= found) return *wanted;
  fail(ErrorKind::truncated,
       fmt::format("npy array of {} x {} takes {} bytes from byte {} on, the file has {}",
                   printable(dict.descr), shape_text(dict.shape),
                   wanted ? std::to_string(*wanted) : std::string("too many"), start, found));
}

/// The first array of a file of `size` bytes, without its data. `layout` may hold only the start.
SourceTensor npy_tensor(const NpyParts& layout, std::uint64_t size) {
  NpyDict dict = parse_npy_dict(layout.text, layout.start);
  // Writers other than NumPy may leave the byte order out.
  if (!dict.descr.empty() && std::isalpha(static_cast<unsigned char>(dict.descr[0])) != 0)
    dict.descr.insert(0, 1, '|');
  refuse_layout(dict);
  const std::optional<DType> dtype = find_dtype(dict.descr);
  const std::uint64_t element_bytes = dtype ? element_size(*dtype) : bytes_by_name(dict.descr);
  const std::size_t start = layout.start + layout.text.size();
  const std::uint64_t data_bytes = array_bytes(dict, element_bytes, start, size - start);
  SourceTensor tensor{std::string(kSingleName), dtype.value_or(DType::u8), {data_bytes}, {}};
  const bool has_shape = dtype && dict.shape.size() <= kMostDimensions;
  if (dtype) tensor.shape = has_shape ? dict.shape : Dimensions{data_bytes / element_bytes};
  tensor.is_dtype_assumed = dtype == DType::f8_e4m3;
  tensor.is_big_endian = dtype && dict.descr[0] == '>';
  if (!dtype) tensor.numpy_type = dict.descr;
  // Scripts and stored deltas know a complex array in Fortran order as its transpose.
  if (dict.fortran_order && has_shape && dtype != DType::c64) {
    tensor.strides = row_major_strides({dict.shape.rbegin(), dict.shape.rend()});
    std::ranges::reverse(tensor.strides);
    tensor.legacy_suffix = ".T";
  } else if (dict.fortran_order) {
    tensor.name += ".T";
    std::ranges::reverse(tensor.shape);
  }
  return tensor;
}

/// Removes an array from the front of the bytes.
SourceTensor take_array(ByteSpan& bytes) {
  const NpyParts layout = layout_of(bytes);
  SourceTensor tensor = npy_tensor(layout, bytes.size());
  tensor.data =
      layout.data.first(checked_product(tensor.shape, element_size(tensor.dtype)).value());
  bytes = layout.data.subspan(tensor.data.size());
  return tensor;
}

}  // namespace

bool looks_like_npy(std::span<const std::uint8_t> bytes) {
  return bytes.size() >= kMagic.size() &&
         std::equal(kMagic.begin(), kMagic.end(), bytes.begin(),
                    [](char a, std::uint8_t b) { return static_cast<std::uint8_t>(a) == b; });
}

SourceTensor read_deflated_npy(ByteSpan stream, std::uint64_t size) {
  Bytes start(std::min<std::uint64_t>(size, kMaxPrefixBytes));
  inflate_into(stream, start, {});
  if (looks_like_npy(start) && size > kMaxPrefixBytes &&
      as_text(start).find('}') == std::string::npos)
    fail(ErrorKind::unsupported, "the npy header is too long");
  const NpyParts layout = layout_of(start);
  SourceTensor tensor = npy_tensor(layout, size);
  tensor.prefix.assign(start.begin(), start.end() - std::ssize(layout.data));
  tensor.data = stream;
  tensor.inflated = {.offset = tensor.prefix.size(), .bytes = size - tensor.prefix.size()};
  if (tensor.prefix.size() + tensor.bytes() != size)
    fail(ErrorKind::corrupt, "other bytes follow the npy array");
  return tensor;
}

Contents read_npy(std::span<const std::uint8_t> bytes) {
  ByteSpan rest = bytes;
  Contents contents{.tensors = {take_array(rest)}};
  try {
    while (!rest.empty()) {
      SourceTensor& array = contents.tensors.emplace_back(take_array(rest));
      array.name.insert(kSingleName.size(), fmt::format(".{}", contents.tensors.size() - 1));
    }
  } catch (const Error& error) {
    contents.unread.emplace_back(
        error.kind(), fmt::format("the {} bytes after the npy array that ends at byte {}: {}",
                                  rest.size(), bytes.size() - rest.size(), error.what()));
  }
  return contents;
}

std::vector<std::uint8_t> npy_header(DType dtype, std::span<const std::uint64_t> shape) {
  constexpr std::size_t kAlignment = 64;
  const auto* const type = std::find_if(kTypes.begin(), kTypes.end(),
                                        [&](const NpyType& known) { return known.dtype == dtype; });
  // NumPy cannot load "<f1", which ml_dtypes writes for e5m2. Types without a name are written as
  // their bits.
  std::string_view descr = "|u1";
  if (type != kTypes.end() && dtype != DType::f8_e5m2) descr = type->descr;
  std::string dims;
  for (const std::uint64_t dimension : shape) dims += fmt::format("{}, ", dimension);
  if (shape.size() > 1) dims.resize(dims.size() - 2);  // a single dimension keeps its comma
  std::string text =
      fmt::format("{{'descr': '{}', 'fortran_order': False, 'shape': ({}), }}", descr, dims);
  const std::size_t start = kLengthAt + 2;
  text.append(kAlignment - 1 - (start + text.size()) % kAlignment, ' ');
  text += '\n';
  std::string header(kMagic);
  header +=
      {'\1', '\0', static_cast<char>(text.size() & 255U), static_cast<char>(text.size() >> 8U)};
  header += text;
  return {header.begin(), header.end()};
}

}  // namespace gradwire::cli
