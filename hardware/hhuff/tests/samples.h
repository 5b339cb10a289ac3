// Seeded tensors for the encoder, and frames with a given predictor and table for the decoder.
#pragma once

#include <algorithm>

#include "bench/channel.h"
#include "lossless/hybrid_huffman/exponent_prediction.h"
#include "lossless/hybrid_huffman/h_huff.h"
#include "lossless/hybrid_huffman/huffman_streams.h"
#include "lossless/hybrid_huffman/planner.h"
#include "lossless/hybrid_huffman/symbols.h"
#include "lossless/tensor_encoder.h"
#include "stages/entropy/huffman.h"

namespace gradwire::hardware::hhuff {

namespace format = lossless::hybrid_huffman;
using format::Predictor;

/// These are the bits of f32 values. A bf16 is the upper half.
using Words = std::vector<std::uint32_t>;

inline constexpr std::uint32_t kSign = 0x80000000;

inline Bytes random_bytes(std::size_t n, unsigned limit, Random& random) {
  Bytes bytes(n);
  for (std::uint8_t& byte : bytes) byte = static_cast<std::uint8_t>(random() % limit);
  return bytes;
}

/// No value is zero, also in bf16.
inline Words with_exponents(ByteSpan exponents, Random& random) {
  Words words;
  for (const std::uint32_t exponent : exponents)
    words.push_back((static_cast<std::uint32_t>(random()) & 0x807fffffU) | exponent << 23U |
                    0x10000U);
  return words;
}

/// The scale changes from row to row, and one value in 50 has any exponent.
inline Words gradient_like(std::size_t n, Random& random) {
  Bytes exponents(n);
  std::uint64_t scale = 0;
  for (std::size_t i = 0; i < n; ++i) {
    if (i % 300 == 0) scale = 110 + random() % 12;
    const std::uint64_t usual = scale - std::countr_zero(random());
    exponents[i] = static_cast<std::uint8_t>(random() % 50 == 0 ? random() : usual);
  }
  return with_exponents(exponents, random);
}

/// Inserts `count` zeros in runs of up to `longest`, half of them negative if they are `is_signed`.
inline Words with_zeros(const Words& values, std::size_t count, std::size_t longest, bool is_signed,
                        Random& random) {
  std::vector<std::size_t> before(values.size() + 1);
  while (count > 0) {
    const std::size_t run = std::min<std::size_t>(count, 1 + random() % longest);
    before[random() % before.size()] += run;
    count -= run;
  }
  Words words;
  for (std::size_t i = 0; i < before.size(); ++i) {
    for (std::size_t k = 0; k < before[i]; ++k)
      words.push_back(is_signed && random() % 2 == 0 ? kSign : 0);
    if (i < values.size()) words.push_back(values[i]);
  }
  return words;
}

/// Draws symbols with the probabilities for which the table is best.
inline Bytes symbols_for_table(std::size_t table, std::size_t n, Random& random) {
  Bytes pool;
  for (std::uint8_t s = 0; s < format::kSymbols; ++s)
    pool.insert(pool.end(), 2048U >> format::h_huff::kTables[table][s], s);
  Bytes symbols(n);
  for (std::uint8_t& symbol : symbols) symbol = pool[random() % pool.size()];
  return symbols;
}

/// Returns the exponents that the library decodes from these symbols and random escapes.
inline Bytes exponents_of(Predictor predictor, const Bytes& symbols, Random& random) {
  Bytes escapes = random_bytes(symbols.size(), 2, random);
  for (std::uint8_t& escape : escapes) escape = escape == 0 ? 12 : 244;
  ByteReader in(escapes);
  Bytes exponents(symbols.size() + format::kGroupValues);
  format::to_residuals(predictor, symbols, in, exponents.data());
  format::restore_exponents({.predictor = predictor, .first = 120},
                            std::span(exponents).first(symbols.size()));
  exponents.resize(symbols.size());
  return exponents;
}

class Sample {
 public:
  Sample(DType dtype, const Words& words) : dtype_(dtype), shape_{words.size()} {
    ByteWriter out(data_);
    for (const std::uint32_t word : words)
      dtype == DType::f32 ? out.u32(word) : out.u16(static_cast<std::uint16_t>(word >> 16U));
  }

  TensorView view() const { return {.dtype = dtype_, .shape = shape_, .data = data_}; }
  const Bytes& data() const { return data_; }

 private:
  DType dtype_;
  std::array<std::uint64_t, 1> shape_;
  Bytes data_;
};

/// Returns the sizes and the streams of a block, as the library writes them.
inline Bytes streams_of(std::size_t table, const Bytes& symbols) {
  entropy::Table code;
  std::ranges::copy(format::h_huff::kTables[table], code.values.begin());
  Bytes padded = symbols;
  padded.resize(symbols.size() + 64);
  Bytes streams;
  ByteWriter out(streams);
  format::write_streams(*entropy::make_encoder(code), {padded.data(), symbols.size()}, out);
  return streams;
}

/// Returns a bf16 frame of one block, whose symbols, escapes and other bits are all uniform.
inline Bytes frame_with(Predictor predictor, std::uint8_t table, std::size_t n, Random& random) {
  const Bytes symbols = random_bytes(n, 16, random);
  Bytes chunk = random_bytes(1, 256, random);
  ByteWriter out(chunk);
  out.bytes(streams_of(table, symbols));
  out.bytes(random_bytes(static_cast<std::size_t>(std::ranges::count(symbols, 15)), 256, random));
  out.u8(0);  // The plane is stored.
  out.bytes(random_bytes(n, 256, random));
  const frame::ChunkEntry entry{
      .kind = frame::ChunkKind::coded,
      .blocks = 1,
      .block_choices =
          {format::BlockChoice{.predictor = predictor, .fixed_table = table}.to_byte()},
      .length = chunk.size(),
  };
  Bytes frame;
  lossless::wrap_chunks(lossless::hybrid_plan(Sample(DType::bf16, Words(n)).view(), {}).header,
                        {entry}, chunk, CompressOptions(), false, frame);
  return frame;
}

}  // namespace gradwire::hardware::hhuff
