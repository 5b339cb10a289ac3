// How lossy and reference bodies end: the section `check` (docs/spec/format.md 11).
// In: the bytes of a body.
// Out: the section appended, or compared.
// Assumes: nothing of the bytes.
#pragma once

#include "frame/sections.h"

namespace gradwire::frame {

enum class BodyEnd : std::uint8_t {
  none,     ///< on the wire, which has checksums of its own, and in archives without
  archive,  ///< a checksum
  frame,    ///< a checksum and padding
  bare,     ///< of a frame without checksums: padding alone
};

/// Of a body in a frame, which is an archive or not.
BodyEnd body_end(bool in_archive, bool checksums) noexcept;
constexpr bool has_checksum(BodyEnd end) noexcept {
  return end == BodyEnd::archive || end == BodyEnd::frame;
}
/// Bytes of the section, its head included.
std::size_t check_bytes(BodyEnd end) noexcept;

/// Where the bytes of a body stand.
struct BodyPlace {
  std::size_t prelude = 0;  ///< bytes before the body, which the checksum covers; 0: no frame's own
  std::size_t origin = 0;   ///< offset of the bytes in the frame, for messages
  BodyEnd end = BodyEnd::none;
  bool verify = true;
};

/// Appends the section, whose checksum covers `out` from `from` on.
void write_check(BodyEnd end, std::size_t from, Bytes& out);
/// `bytes` run from the first that the checksum covers; `span` is the section.
void verify_check(const Span& span, const BodyPlace& place, ByteSpan bytes);
/// Appends the frame of one body, which has no end yet. `flag` is the body's kind.
void append_frame(ByteSpan body, Flag flag, bool checksum, Bytes& out);
/// Throws where a section is there and must not be, or the other way round.
void check_presence(const Sections& sections, Section id, bool expected);

}  // namespace gradwire::frame
