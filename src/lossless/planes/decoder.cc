#include "lossless/planes/decoder.h"

#include <algorithm>

#include "lossless/chunk/chunk_parts.h"
#include "lossless/chunk/table_decoder.h"

namespace gradwire::lossless {
namespace {

/// Writes one byte of each of n elements.
void interleave_plane(const std::uint8_t* plane, std::size_t n, std::size_t width,
                      std::uint8_t* out) {
  if (width == 1) {
    std::copy_n(plane, n, out);
  } else {
    for (std::size_t i = 0; i < n; ++i) out[i * width] = plane[i];
  }
}

class PlaneDecoder final : public TableDecoder {
 public:
  explicit PlaneDecoder(const frame::TensorBody& body) : TableDecoder(body) {
    using frame::Section;
    refuse_sections({Section::scales, Section::signs, Section::dead, Section::taps});
    refuse_table_bases();
    for (const frame::PlaneParameters& plane : planes()) {
      if (plane.mode == frame::PlaneMode::raw) ++raw_planes_;
      if (plane.mode != frame::PlaneMode::coded) continue;
      decoders_.add(tables(), plane.value, entropy::kMaxSymbols, header().elements, "plane table");
      streams_ += streams_of(plane.value);
    }
    for (std::uint64_t c = 0; c < body.index.size(); ++c) {
      const frame::ChunkEntry& entry = body.index[c];
      if (entry.kind == frame::ChunkKind::mapped ||
          (entry.kind == frame::ChunkKind::coded && entry.table != 0))
        refuse(c, "has a kind or table that pipeline planes does not allow");
    }
  }

  void decode(std::uint64_t c, std::span<std::uint8_t> out, Scratch& scratch) const override {
    const std::size_t width = planes().size();
    const std::size_t n = header().chunk_size(c);
    ByteReader in(body().chunk(c), body().chunk_offset(c));
    const ChunkParts parts = split_chunk(in, streams_, 0, scratch, c);
    if (parts.escape_count != 0) refuse(c, "has escapes in pipeline planes");
    if (parts.raw.size() != raw_planes_ * n)
      refuse(c, "has the wrong number of raw bytes for its planes");

    SequenceCursor cursor{
        .at = parts.streams.data(),
        .sizes = scratch.sizes,
        .ahead = {parts.raw, scratch.ahead},
    };
    std::uint8_t* const symbols = Scratch::sized(scratch.compact, n);
    const std::uint8_t* raw = parts.raw.data();
    for (std::size_t b = 0; b < width; ++b) {
      const frame::PlaneParameters& plane = planes()[b];
      const std::uint8_t* source = symbols;
      if (plane.mode == frame::PlaneMode::coded) {
        decode_sequence(decoders_, plane.value, n, cursor, symbols, c);
      } else if (plane.mode == frame::PlaneMode::constant) {
        std::fill_n(symbols, n, plane.value);
      } else {
        source = raw;
        raw += n;
      }
      interleave_plane(source, n, width, &out[b]);
    }
  }

 private:
  std::span<const frame::PlaneParameters> planes() const {
    return std::span(header().planes).first(header().element_bytes());
  }

  DecoderSet decoders_;
  std::size_t streams_ = 0;
  std::size_t raw_planes_ = 0;
};

}  // namespace

std::unique_ptr<ChunkDecoder> make_plane_decoder(const frame::TensorBody& body) {
  return std::make_unique<PlaneDecoder>(body);
}

}  // namespace gradwire::lossless
