#include "lossy/codec/packed.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cmath>

#include "base/fail.h"
#include "base/numeric/counter_random.h"
#include "base/simd/simd.h"
#include "base/simd/unroll.h"
#include "base/threads/split.h"
#include "lossless/tensor_decoder.h"

namespace gradwire::lossy {
namespace {

enum Form : std::uint8_t { kPlain = 0, kCoded = 1, kBitPacked = 2 };

/// A body takes this many bytes before it saves any: fewer elements are left as they are.
constexpr std::size_t kLeastBody = 24;

constexpr int kMostEncoderThreads = 64;  // the chunks of a batch

/// Assumed time of entropy coding, encoder and decoder together. Constants rather than a clock, so
/// that the same input and bandwidth give the same bytes.
constexpr double kSecondsPerArray = 20e-6;
constexpr double kSecondsPerElement = 3e-9;

/// Estimates the coded size as the order-0 entropy of each byte plane of a sample.
double estimate_coded_bytes(ByteSpan elements, std::size_t width) {
  const std::size_t n = elements.size() / width;
  const std::size_t samples = std::min<std::size_t>(n, 1024);
  const std::uint64_t stride = n / samples;
  double bits = 0;
  for (std::size_t plane = 0; plane < width; ++plane) {
    std::array<unsigned, 256> counts{};
    for (std::uint32_t i = 0; i < samples; ++i)  // jittered, or all could fall in one column
      ++counts[elements[(i * stride + (mix32(i) * stride >> 32)) * width + plane]];
    for (const unsigned count : counts)
      if (count > 0) bits += count * std::log2(static_cast<double>(samples) / count);
  }
  return bits / 8 * static_cast<double>(n) / static_cast<double>(samples);
}

/// Bits per byte of the array without entropy coding. Packing must repay its byte for the width.
unsigned uncoded_bits(DType dtype, ByteSpan elements) noexcept {
  if (dtype != DType::u8) return 8;
  const std::size_t n = elements.size();
  const auto bits = static_cast<unsigned>(std::bit_width(largest_of(elements.data(), n) | 1));
  return index_bytes(n, bits) + 1 < n ? bits : 8;
}

/// The bytes that write_uncoded appends.
constexpr std::size_t uncoded_size(std::size_t n, unsigned bits) noexcept {
  return (bits == 8 ? 1 : 2) + index_bytes(n, bits);
}

void write_uncoded(ByteSpan elements, unsigned bits, Bytes& out) {
  const std::size_t size = index_bytes(elements.size(), bits);
  ByteWriter writer(out);
  if (bits == 8) {
    writer.u8(kPlain);
    writer.bytes(elements);
    return;
  }
  writer.u8(kBitPacked);
  writer.u8(static_cast<std::uint8_t>(bits));
  out.resize(out.size() + size);
  pack_indices(elements, bits, std::span(out).last(size));
}

PackedView read_bit_packed(ByteReader& in, const char* field, std::size_t n) {
  const std::size_t at = in.offset();
  const unsigned bits = in.u8(field);
  if (bits < 1 || bits > 7)
    fail(ErrorKind::corrupt, "{} at byte {}: {} bits per symbol found, 1 to 7 allowed", field, at,
         bits);
  const ByteSpan bytes = in.bytes(field, index_bytes(n, bits));
  in.expect_end(field);
  return {bytes, bits};
}

void decode_chunks(const frame::TensorBody& body, std::span<std::uint8_t> out,
                   lossless::Scratch& scratch) {
  const lossless::TensorDecoder decoder(body, false);
  const frame::TensorHeader& header = body.header;
  const std::size_t width = header.element_bytes();
  const int parts = threads_for(header.elements);
  std::vector<lossless::Scratch> later(static_cast<std::size_t>(parts) - 1);
  split_range(
      header.chunk_count(), 1, parts, [&](std::size_t first, std::size_t last, std::size_t part) {
        for (std::size_t c = first; c < last; ++c) {
          decoder.decode_chunk(
              c, out.subspan(c * header.chunk_elements * width, header.chunk_size(c) * width),
              part == 0 ? scratch : later[part - 1]);
        }
      });
}

template <typename Integer>
Integer largest_integer(const Integer* integers, std::size_t n) noexcept {
  Integer most = 0;
  for (std::size_t i = 0; i < n; ++i) most = std::max(most, integers[i]);
  return most;
}

void check_bytes(std::size_t bytes, unsigned bits, std::size_t n) {
  if (bits < 1 || bits > 8)
    fail(ErrorKind::invalid_argument, "bits: {} given, 1 to 8 are allowed", bits);
  if (bytes != index_bytes(n, bits))
    fail(ErrorKind::invalid_argument, "bytes: {} given, {} needed for {} indices of {} bits", bytes,
         index_bytes(n, bits), n, bits);
}

/// The fewest one-byte indices that pack into whole bytes. Narrow groups vectorise.
template <unsigned kBits>
using IndexGroup = std::conditional_t<kBits == 4, std::uint16_t,
                                      std::conditional_t<kBits == 2, std::uint32_t, std::uint64_t>>;

/// The low `bits` bits of every field of `width` bits.
constexpr std::uint64_t field_mask(unsigned width, unsigned bits) noexcept {
  return UINT64_MAX / (UINT64_MAX >> (64 - width)) * (UINT64_MAX >> (64 - bits));
}

// Eight indices take `bits` bytes; n is a multiple of 8. Neighbouring fields are merged pairwise.
template <unsigned kBits>
void pack_octets(const std::uint8_t* indices, std::size_t n, std::uint8_t* bytes) noexcept {
  using Group = IndexGroup<kBits>;
  constexpr std::size_t kBytes = sizeof(Group) * kBits / 8;
  for (std::size_t i = 0; i < n / sizeof(Group); ++i) {
    auto group = load<Group>(indices + i * sizeof(Group));
    GRADWIRE_UNROLL
    for (unsigned k = 1; k < sizeof(Group); k *= 2) {
      const auto low = static_cast<Group>(group & field_mask(16 * k, 8 * k));
      group = static_cast<Group>(low | (group ^ low) >> (k * (8 - kBits)));
    }
    if constexpr (kBytes == 1)
      bytes[i] = static_cast<std::uint8_t>(group);
    else
      std::memcpy(bytes + i * kBytes, &group, kBytes);
  }
}

template <unsigned kBits>
constexpr IndexGroup<kBits> spread_to_bytes(IndexGroup<kBits> group) noexcept {
  using Group = IndexGroup<kBits>;
  for (unsigned k = sizeof(Group) / 2; k > 0; k /= 2) {
    const auto low = static_cast<Group>(group & field_mask(16 * k, kBits * k));
    group = static_cast<Group>(low | (group ^ low) << (k * (8 - kBits)));
  }
  return group;
}

template <unsigned kBits>
constexpr auto kSpreadBytes = [] {
  std::array<IndexGroup<kBits>, 256> table{};
  for (unsigned byte = 0; byte < 256; ++byte) table[byte] = spread_to_bytes<kBits>(byte);
  return table;
}();

template <unsigned kBits>
void unpack_octets(const std::uint8_t* bytes, std::size_t n, std::uint8_t* indices) noexcept {
  using Group = IndexGroup<kBits>;
  constexpr std::size_t kBytes = sizeof(Group) * kBits / 8;
  for (std::size_t i = 0; i < n / sizeof(Group); ++i) {
    Group group = 0;
    for (std::size_t b = 0; b < kBytes; ++b)
      group |= static_cast<Group>(Group{bytes[i * kBytes + b]} << (8 * b));
    if constexpr (kBits <= 2)
      group = kSpreadBytes<kBits>[group];
    else
      group = spread_to_bytes<kBits>(group);
    store(indices + i * sizeof(Group), group);
  }
}

/// Calls `use.template operator()<bits>()`.
template <unsigned kBits = 1, typename Use>
void with_bits(unsigned bits, const Use& use) {
  if (bits == kBits) return use.template operator()<kBits>();
  if constexpr (kBits < 8) with_bits<kBits + 1>(bits, use);
}

}  // namespace

bool entropy_coding_pays(DType dtype, ByteSpan elements, Link link_bytes_per_s) {
  const double bandwidth = link_bytes_per_s.value_or(0);
  if (!(bandwidth > 0)) return true;
  if (std::isinf(bandwidth)) return false;
  const std::size_t n = elements.size() / element_size(dtype);
  const std::size_t size = index_bytes(elements.size(), uncoded_bits(dtype, elements));
  const double seconds = kSecondsPerArray + kSecondsPerElement * static_cast<double>(n);
  const double break_even = static_cast<double>(size) - seconds * bandwidth;
  return break_even > 0 && estimate_coded_bytes(elements, element_size(dtype)) < break_even;
}

std::size_t uncoded_bytes(DType dtype, ByteSpan elements) noexcept {
  return uncoded_size(elements.size(), uncoded_bits(dtype, elements));
}

void write_packed(DType dtype, std::span<const std::uint64_t> dims, ByteSpan elements,
                  Link link_bytes_per_s, lossless::EncoderMemory& memory, Bytes& body, Bytes& out) {
  const unsigned bits = link_bytes_per_s ? uncoded_bits(dtype, elements) : 8;
  const std::size_t uncoded = uncoded_size(elements.size(), bits);
  if (uncoded <= 1 + kLeastBody || !entropy_coding_pays(dtype, elements, link_bytes_per_s))
    return write_uncoded(elements, bits, out);
  CompressOptions options;
  options.checksum = false;
  options.threads = std::min(threads_for(elements.size()), kMostEncoderThreads);
  body.clear();
  lossless::encode_tensor({dtype, dims, elements}, options, true, memory, body);
  if (1 + body.size() >= uncoded) return write_uncoded(elements, bits, out);
  ByteWriter writer(out);
  writer.u8(kCoded);
  writer.bytes(body);
}

PackedView read_packed(const frame::Span& section, const char* field, DType dtype,
                       std::span<const std::uint64_t> dims, bool is_message,
                       lossless::Scratch& scratch, Buffer& storage) {
  std::size_t size = element_size(dtype);
  for (const std::uint64_t dim : dims) size *= static_cast<std::size_t>(dim);
  ByteReader in = section.reader();
  const unsigned form = in.u8(field);
  if (form == kBitPacked && is_message && dtype == DType::u8)
    return read_bit_packed(in, field, size);
  if (form > kCoded)
    fail(ErrorKind::corrupt, "{} at byte {}: form {} found, allowed are 0 and 1", field,
         section.offset, form);
  if (form == kPlain) {
    const ByteSpan plain = in.bytes(field, size);
    in.expect_end(field);
    return {plain};
  }
  const std::size_t at = in.offset();
  // Nothing is sized from its header, which is compared with what is expected, but by its bytes.
  const frame::TensorBody body = frame::read_tensor_body(in.rest(), 0, at, false, UINT64_MAX);
  if (body.header.dtype != dtype || !std::ranges::equal(body.header.dims, dims))
    fail(ErrorKind::corrupt, "{} at byte {}: the body is not one of {} of shape ({})", field, at,
         dtype_name(dtype), joined(dims, ", "));
  storage.resize(size);
  decode_chunks(body, storage, scratch);
  return {storage};
}

std::uint32_t largest_of(const std::uint8_t* integers, std::size_t n) noexcept {
  return simd::dispatch([&] { return largest_integer(integers, n); });
}
std::uint32_t largest_of(const std::uint32_t* integers, std::size_t n) noexcept {
  return simd::dispatch([&] { return largest_integer(integers, n); });
}

void pack_indices(std::span<const std::uint8_t> indices, unsigned bits,
                  std::span<std::uint8_t> bytes) {
  check_bytes(bytes.size(), bits, indices.size());
  const std::uint32_t most = largest_of(indices.data(), indices.size());
  if (most >> bits != 0)
    fail(ErrorKind::invalid_argument, "indices: {} given, below {} allowed", most, 1u << bits);
  const std::size_t whole = indices.size() - indices.size() % 8;
  std::uint8_t last[8] = {};
  std::uint8_t packed[8] = {};
  std::copy(indices.begin() + static_cast<std::ptrdiff_t>(whole), indices.end(), last);
  with_bits(bits, [&]<unsigned kBits>() {
    split_elements(whole, [&](std::size_t first, std::size_t n) {
      simd::dispatch(
          [&] { pack_octets<kBits>(indices.data() + first, n, bytes.data() + first / 8 * kBits); });
    });
    simd::dispatch([&] { pack_octets<kBits>(last, 8, packed); });
  });
  const std::size_t done = whole / 8 * bits;
  std::copy_n(packed, bytes.size() - done, bytes.data() + done);
}

void unpack_indices(ByteSpan bytes, unsigned bits, std::span<std::uint8_t> indices) {
  check_bytes(bytes.size(), bits, indices.size());
  const std::size_t whole = indices.size() - indices.size() % 8;
  const std::size_t done = whole / 8 * bits;
  std::uint8_t packed[8] = {};
  std::uint8_t last[8] = {};
  std::copy(bytes.begin() + static_cast<std::ptrdiff_t>(done), bytes.end(), packed);
  with_bits(bits, [&]<unsigned kBits>() {
    simd::dispatch([&] { unpack_octets<kBits>(bytes.data(), whole, indices.data()); });
    simd::dispatch([&] { unpack_octets<kBits>(packed, 8, last); });
  });
  const std::size_t used = indices.size() - whole;
  std::copy_n(last, used, indices.data() + whole);
  const std::size_t used_bits = used * bits;  // the last byte is behind whole indices, or split
  if (used_bits % 8 != 0 && packed[used_bits / 8] >> used_bits % 8 != 0)
    fail(ErrorKind::corrupt, "bytes: a bit after the last of {} indices is set", indices.size());
}

}  // namespace gradwire::lossy
