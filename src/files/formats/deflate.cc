#include "files/formats/deflate.h"

#include <algorithm>
#include <memory>
#include <new>
#include <zlib.h>

#include "files/io/errors.h"

namespace gradwire::files {
namespace {

constexpr int kRawWindowBits = -15;
using ZlibOwner = std::unique_ptr<z_stream, int (*)(z_stream*)>;

/// zlib counts in 32 bits.
uInt zlib_step(const std::uint8_t* next, ByteSpan all) {
  constexpr std::ptrdiff_t kStep = 1U << 30U;
  return static_cast<uInt>(std::min(all.data() + all.size() - next, kStep));
}

Bytes run_deflate(ByteSpan header, ByteSpan body) {
  z_stream z{};
  if (deflateInit2(&z, 6, Z_DEFLATED, kRawWindowBits, 8, Z_DEFAULT_STRATEGY) != Z_OK)
    throw std::bad_alloc();
  const ZlibOwner owner(&z, deflateEnd);
  Bytes stream(deflateBound(&z, header.size() + body.size()));
  z.next_out = stream.data();
  const auto step = [&](int flush) {
    z.avail_out = zlib_step(z.next_out, stream);
    const int status = ::deflate(&z, flush);
    if (status < 0) fail(ErrorKind::unsupported, "zlib exceeded its own size bound");
    return status;
  };
  for (const ByteSpan part : {header, body}) {
    for (z.next_in = part.data(); zlib_step(z.next_in, part) > 0; step(Z_NO_FLUSH))
      z.avail_in = zlib_step(z.next_in, part);
  }
  while (step(Z_FINISH) != Z_STREAM_END) {
  }
  stream.resize(z.next_out - stream.data());
  return stream;
}

/// Some systems install zlib-ng or another fork under zlib's name.
bool deflates_like_zlib() {
  Bytes probe(100'000);
  std::uint32_t state = 0;
  for (std::uint8_t& byte : probe) {
    state = state * 1664525U + 1013904223U;
    byte = static_cast<std::uint8_t>(state >> 28U);
  }
  return crc32_of(run_deflate({}, probe)) == 0x85bb16f3U;
}

}  // namespace

void inflate_into(ByteSpan stream, std::span<std::uint8_t> header, std::span<std::uint8_t> body) {
  z_stream z{};
  if (inflateInit2(&z, kRawWindowBits) != Z_OK) throw std::bad_alloc();
  const ZlibOwner owner(&z, inflateEnd);
  z.next_in = stream.data();
  int status = Z_OK;
  for (const std::span<std::uint8_t> part : {header, body}) {
    for (z.next_out = part.data(); zlib_step(z.next_out, part) > 0;) {
      if (status != Z_OK) fail(ErrorKind::corrupt, "a deflated zip member is damaged");
      z.avail_in = zlib_step(z.next_in, stream);
      z.avail_out = zlib_step(z.next_out, part);
      status = ::inflate(&z, Z_NO_FLUSH);
    }
  }
  release_pages(stream);
}

Bytes deflated(ByteSpan header, ByteSpan body) {
  static const bool is_zlib = deflates_like_zlib();
  if (is_zlib) return run_deflate(header, body);
  fail(ErrorKind::unsupported,
       "this system's zlib cannot recreate the .npz file byte for byte; build gradwire with "
       "-DGRADWIRE_SYSTEM_PACKAGES=OFF, or read the arrays with --tensor or gradwire.load");
}

std::uint32_t crc32_of(ByteSpan bytes) {
  const uLong crc = crc32_z(0, bytes.data(), bytes.size());
  release_pages(bytes);
  return static_cast<std::uint32_t>(crc);
}

}  // namespace gradwire::files
