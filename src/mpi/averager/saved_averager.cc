#include "mpi/averager/saved_averager.h"

#include "base/fail.h"
#include "base/hash.h"

namespace gradwire::mpi {
namespace {

constexpr std::uint32_t kAveragerMagic = 0x56415747;  // "GWAV"
constexpr std::uint8_t kAveragerVersion = 1;

}  // namespace

Bytes SavedAverager::head() const {
  Bytes bytes;
  ByteWriter out(bytes);
  out.u32(kAveragerMagic);
  out.u8(kAveragerVersion);
  out.varint(group.rank);
  out.varint(group.nodes.size());
  for (const std::uint32_t node : group.nodes) out.varint(node);
  out.varint(group.slices);
  out.varint(names.size());
  for (std::size_t t = 0; t < names.size(); ++t) {
    out.varint(names[t].size());
    out.bytes(bytes_of(names[t]));
    out.varint(group.coders[t]);
    out.u8(had_momentum[t] ? 1 : 0);
  }
  out.u64(hash64(bytes));
  return bytes;
}

SavedAverager SavedAverager::parse(ByteSpan bytes) {
  ByteReader in(bytes);
  if (in.u32("magic") != kAveragerMagic)
    fail(ErrorKind::corrupt, "these bytes do not come from an averager's save()");
  if (const unsigned version = in.u8("version"); version != kAveragerVersion) {
    fail(ErrorKind::unsupported, "the saved averager has version {}, this build reads {}", version,
         kAveragerVersion);
  }
  const auto u32 = [&in](const char* field) {
    return static_cast<std::uint32_t>(in.count(field, UINT32_MAX));
  };
  // The lists grow with the bytes that are read, so a damaged count allocates nothing.
  SavedAverager saved;
  saved.group.rank = u32("rank");
  for (std::uint32_t n = u32("ranks"); n > 0; --n) saved.group.nodes.push_back(u32("node"));
  saved.group.slices = u32("slices");
  for (std::uint32_t n = u32("tensors"); n > 0; --n) {
    const ByteSpan name = in.bytes("name", u32("name length"));
    saved.names.emplace_back(name.begin(), name.end());
    saved.group.coders.push_back(u32("coder"));
    saved.had_momentum.push_back(in.u8("momentum") != 0);
  }
  const std::uint64_t checksum = hash64(bytes.first(in.offset()));
  if (in.u64("checksum") != checksum)
    fail(ErrorKind::corrupt, "the saved averager does not match its checksum");
  if (saved.group.nodes.empty()) in.expect_end("saved averager");
  saved.state = in.rest();
  return saved;
}

}  // namespace gradwire::mpi
