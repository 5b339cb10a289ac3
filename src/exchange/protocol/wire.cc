#include "exchange/protocol/wire.h"

#include "base/fail.h"
#include "base/hash.h"
#include "exchange/protocol/peer_error.h"

namespace gradwire::exchange {
namespace {

constexpr std::uint32_t kMagic = 0x32585747;  // "GWX2"

std::uint32_t envelope_check(const std::uint8_t* envelope, unsigned from) {
  const std::uint64_t seed = std::uint64_t{from} << 32 | kMagic;
  return static_cast<std::uint32_t>(hash64({envelope + 4, kEnvelope - 4}, seed));
}

/// Over the header behind the check itself, and over what both sides know without it.
std::uint32_t header_check(const std::uint8_t* header, const Place& place) {
  std::uint8_t known[20];
  store(known, kMagic);
  store(known + 4, place.from);
  store(known + 8, place.to);
  store(known + 12, place.agreement);
  return static_cast<std::uint32_t>(hash64({header + 4, kPieceHeader - 4}, hash64(known)));
}

void expect(const char* field, std::uint64_t found, std::uint64_t wanted) {
  if (found == wanted) return;
  fail(ErrorKind::transport, "{}: {} found, {} expected: the ranks are not at the same place",
       field, found, wanted);
}

}  // namespace

void write_envelope(const Envelope& envelope, unsigned from, std::uint8_t* dst) {
  store(dst + 4, envelope.ticket);
  store(dst + 8, envelope.length);
  dst[12] = envelope.more ? 1 : 0;
  dst[13] = static_cast<std::uint8_t>(envelope.hop);
  store(dst + 14, envelope.rank);
  store(dst, envelope_check(dst, from));
}

Envelope read_envelope(ByteSpan bytes, unsigned from) {
  if (bytes.size() < kEnvelope ||
      load<std::uint32_t>(bytes.data()) != envelope_check(bytes.data(), from) ||
      bytes[13] > static_cast<std::uint8_t>(Hop::forwarded))
    fail_from(from, ErrorKind::corrupt, "a message's envelope is damaged");
  return {load<std::uint32_t>(&bytes[4]), load<std::uint32_t>(&bytes[8]), bytes[12] != 0,
          static_cast<Hop>(bytes[13]), load<std::uint16_t>(&bytes[14])};
}

void write_header(const PieceHeader& header, std::uint8_t* dst) {
  store(dst + 4, header.place.bucket);
  store(dst + 8, header.place.step);
  store(dst + 12, header.place.message);
  dst[16] = header.place.phase;
  dst[17] = header.status;
  store(dst + 18, header.epoch);
  store(dst + 20, header.length);
  store(dst + 24, header.checksum);
  store(dst, header_check(dst, header.place));
}

std::uint8_t claimed_phase(ByteSpan bytes) noexcept {
  return bytes.size() < kPieceHeader ? 0 : bytes[16];
}

PieceHeader read_header(ByteSpan bytes, const Place& expected) {
  ByteReader in(bytes);
  if (bytes.size() < kPieceHeader || in.u32("check") != header_check(bytes.data(), expected)) {
    fail(ErrorKind::corrupt,
         "its header is damaged, or not for this rank under the same settings and version");
  }
  expect("bucket", in.u32("bucket"), expected.bucket);
  expect("step", in.u32("step"), expected.step);
  expect("message", in.u32("message"), expected.message);
  expect("phase", in.u8("phase"), expected.phase);
  PieceHeader header;
  header.place = expected;
  header.status = in.u8("status");
  header.epoch = in.u16("epoch");
  header.length = in.u32("length");
  header.checksum = in.u64("checksum");
  return header;
}

}  // namespace gradwire::exchange
