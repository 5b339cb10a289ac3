#include "lossless/chunk/table_decoder.h"

#include <utility>

#include "base/fail.h"

namespace gradwire::lossless {

void check_presence(const frame::TensorBody& body, frame::Section id, bool is_expected) {
  if (body[id].present == is_expected) return;
  fail(ErrorKind::corrupt, "section {}: {}, given the pipeline and modes of this tensor",
       frame::section_name(id), is_expected ? "required" : "must be absent");
}

TableDecoder::TableDecoder(const frame::TensorBody& body)
    : ChunkDecoder(body), tables_(read_tables(body[frame::Section::tables])) {}

void TableDecoder::decode_sequence(const DecoderSet& set, std::size_t table, std::size_t n,
                                   SequenceCursor& cursor, std::uint8_t* symbols,
                                   std::uint64_t c) const {
  const std::size_t streams = streams_of(table);
  const auto sizes = cursor.sizes.first(streams);
  if (!set.decoder(table).decode(cursor.at, sizes, n, header().streams_log2, symbols,
                                 std::exchange(cursor.ahead, {}))) {
    refuse(c, "has streams that are invalid for their code table");
  }
  for (const std::uint16_t size : sizes) cursor.at += size;
  cursor.sizes = cursor.sizes.subspan(streams);
}

void TableDecoder::refuse_sections(std::initializer_list<frame::Section> sections) const {
  for (const frame::Section id : sections) check_presence(body(), id, false);
}

void TableDecoder::refuse_table_bases() const {
  for (const entropy::Table& table : tables_) {
    if (table.base != 0)
      fail(ErrorKind::corrupt, "table base: got {}, expected 0 in this pipeline", table.base);
  }
}

void TableDecoder::refuse(std::uint64_t c, const char* what) const {
  fail(ErrorKind::corrupt, "chunk {} at byte {}: {}", c, body().chunk_offset(c), what);
}

}  // namespace gradwire::lossless
