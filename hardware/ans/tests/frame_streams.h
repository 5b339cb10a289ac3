// Finds the entropy-coded streams in a frame, as a host would before it hands them to the cores.
// It knows pipeline `scaled` alone (docs/spec/format.md 3), since the others have larger alphabets.
#pragma once

#include <algorithm>
#include <array>
#include <optional>
#include <stdexcept>
#include <vector>

#include "base/counted.h"
#include "frame/tensor_body.h"
#include "stages/entropy/ans.h"
#include "stages/entropy/integer_array.h"

namespace gradwire::hardware {

inline std::optional<Bytes> library_decode(const entropy::Table& table, Bytes stream,
                                           std::size_t n) {
  const std::array size{static_cast<std::uint16_t>(stream.size())};
  stream.resize(stream.size() + entropy::kReadSlack);
  Bytes symbols(n);
  if (!entropy::AnsDecoder(table).decode(stream.data(), size, n, 0, symbols.data(), {})) return {};
  return symbols;
}

struct FrameStream {
  entropy::Table table;
  Bytes bytes;
  Bytes symbols;  ///< The library has decoded these.
};

class FrameStreams {
 public:
  explicit FrameStreams(ByteSpan frame) {
    const frame::Prelude prelude = frame::read_prelude(frame);
    body_ =
        frame::read_tensor_body(frame, prelude.header_bytes, 0, prelude.checksums(), UINT64_MAX);
    for (std::size_t chunk = 0; chunk < body_.index.size(); ++chunk) {
      const frame::ChunkKind kind = body_.index[chunk].kind;
      if (kind == frame::ChunkKind::coded || kind == frame::ChunkKind::mapped) read_chunk(chunk);
      if (kind == frame::ChunkKind::stored) stored_elements_ += body_.header.chunk_size(chunk);
    }
  }

  const std::vector<FrameStream>& streams() const { return streams_; }
  std::size_t elements() const { return body_.header.elements; }
  /// These are left uncompressed, and so never reach a coder.
  std::size_t stored_elements() const { return stored_elements_; }

 private:
  entropy::Table table_at(std::size_t number, unsigned alphabet) const {
    ByteReader in = body_[frame::Section::tables].reader();
    std::vector<entropy::Table> tables(in.count("table count", entropy::kMaxTables));
    for (entropy::Table& table : tables) table = entropy::read_table(in);
    entropy::resolve(tables.at(number), alphabet, "chunk table");
    return tables.at(number);
  }

  /// Counts the elements outside of the rows and columns that are all zero.
  std::size_t live_elements(std::size_t chunk) const {
    const frame::TensorHeader& header = body_.header;
    if (!body_[frame::Section::dead].present) return header.chunk_size(chunk);
    Bytes dead_rows(header.rows());
    Bytes dead_columns(header.scaled.columns);
    ByteReader in = body_[frame::Section::dead].reader();
    const unsigned maps = in.u8("dead flags");
    if ((maps & 1U) != 0) entropy::read_flags(in, dead_rows, "dead rows");
    if ((maps & 2U) != 0) entropy::read_flags(in, dead_columns, "dead columns");
    const std::size_t first = header.scaled.origin + chunk * header.chunk_elements;
    const std::size_t columns = dead_columns.size();
    std::size_t live = 0;
    for (std::size_t i = first; i < first + header.chunk_size(chunk); ++i)
      live += dead_rows[i / columns] == 0 && dead_columns[i % columns] == 0 ? 1 : 0;
    return live;
  }

  void add_stream(const entropy::Table& table, ByteSpan coded, std::size_t n) {
    const Bytes bytes(coded.begin(), coded.end());
    const std::optional<Bytes> symbols = library_decode(table, bytes, n);
    if (!symbols) throw std::runtime_error("the frame has a stream that is not valid ANS");
    streams_.push_back({.table = table, .bytes = bytes, .symbols = *symbols});
  }

  void read_chunk(std::size_t chunk) {
    if (body_.header.pipeline != frame::Pipeline::scaled || body_.header.factor != 0)
      throw std::runtime_error("the frame has another pipeline than `scaled`");
    const ScaledParameters& parameters = body_.header.scaled;
    const frame::ChunkEntry& entry = body_.index[chunk];
    ByteReader in(body_.chunk(chunk));
    Bytes is_zero(live_elements(chunk));
    if (entry.kind == frame::ChunkKind::mapped) entropy::read_flags(in, is_zero, "zeros");
    const auto coded = static_cast<std::size_t>(std::ranges::count(is_zero, 0));

    const std::uint32_t raw_bytes = in.u32("raw_bytes");
    const std::uint16_t symbol_bytes = in.u16("size");
    const std::uint16_t count_bytes = body_.has_second ? in.u16("size") : 0;
    in.u16("escapes");
    in.bytes("raw", raw_bytes);
    add_stream(table_at(entry.table, parameters.joint ? kCountAlphabet : parameters.alphabet()),
               in.bytes("stream", symbol_bytes), parameters.joint ? 2 * coded : coded);
    if (body_.has_second) {
      const auto zeros = std::ranges::count(streams_.back().symbols, parameters.zero_symbol());
      add_stream(table_at(entry.second, kCountAlphabet), in.bytes("stream", count_bytes),
                 coded - static_cast<std::size_t>(zeros));
    }
  }

  frame::TensorBody body_;
  std::vector<FrameStream> streams_;
  std::size_t stored_elements_ = 0;
};

}  // namespace gradwire::hardware
