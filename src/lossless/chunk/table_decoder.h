// What the decoders of `planes`, `scaled` and `kernels` share: their chunks hold sequences of
// symbols, which are coded with the tensor's tables (docs/spec/format.md 3.6 and 4).
#pragma once

#include <initializer_list>

#include "lossless/chunk/chunk_decoder.h"
#include "lossless/chunk/sequence_cursor.h"
#include "lossless/chunk/table_set.h"

namespace gradwire::lossless {

/// Throws `corrupt` unless the section is present exactly if it is expected.
void check_presence(const frame::TensorBody& body, frame::Section id, bool is_expected);

class TableDecoder : public ChunkDecoder {
 protected:
  explicit TableDecoder(const frame::TensorBody& body);

  const std::vector<entropy::Table>& tables() const noexcept { return tables_; }
  std::size_t streams_of(std::size_t table) const {
    return entropy::stream_count(tables_[table], header().streams_log2);
  }
  /// Decodes the next n symbols of chunk c, and moves the cursor behind their streams.
  void decode_sequence(const DecoderSet& set, std::size_t table, std::size_t n,
                       SequenceCursor& cursor, std::uint8_t* symbols, std::uint64_t c) const;

  // These three throw `corrupt`.
  void refuse_sections(std::initializer_list<frame::Section> sections) const;
  void refuse_table_bases() const;
  [[noreturn]] void refuse(std::uint64_t c, const char* what) const;

 private:
  std::vector<entropy::Table> tables_;
};

}  // namespace gradwire::lossless
