// H.Huff's fixed Huffman tables, in the forms that the kernels look up.
//
// A residual below 15 is a symbol. Any other is the escape symbol 15, followed by its 8 bits. Codes
// have at most 8 bits, so two residuals fit a word. Neither direction branches on an escape,
// because the tables treat its 8 bits as a part of the code.
#pragma once

#include "device/simt.h"

namespace gradwire::device {

inline constexpr u32 kEscape = 15;
/// The first half is for residuals from the group's mean, the second from the previous exponent.
inline constexpr u32 kTables = kLanes;
/// Its codes are the residuals themselves.
inline constexpr u32 kStoredTable = kTables;

struct CodeTables {
  /// By residual: its code from the top bit down, and its length in the lowest bits.
  alignas(16) u32 encode[kTables + 1][256];
  /// By the next 8 bits: the length, and above it the byte to add to the code for the residual.
  alignas(16) u16 decode[kTables + 1][256];
  /// A byte for each symbol's length. Word 2 h + p has the symbols 8 h + p + {0, 2, 4, 6}.
  Quad lengths[kTables];
};

constexpr void add_code(CodeTables& tables, u32 table, u32 symbol, u32 length, u32 first_entry) {
  const bool is_escape = symbol == kEscape;
  const u32 code = first_entry >> (8 - length);
  const u32 bits = is_escape ? length + 8 : length;
  tables.lengths[table].words[symbol / 8 * 2 + symbol % 2] |= bits << (symbol % 8 / 2 * 8);
  for (u32 residual = symbol; residual < (is_escape ? 256 : symbol + 1); ++residual)
    tables.encode[table][residual] =
        (is_escape ? code << 8U | residual : code) << (32 - bits) | bits;
  const auto entry = static_cast<u16>((is_escape ? 0 : symbol - code) << 8U | bits);
  for (u32 i = 0; i < 256U >> length; ++i) tables.decode[table][first_entry + i] = entry;
}

constexpr CodeTables make_code_tables() {
  constexpr char kLengths[kTables][17] = {
#include "device/codec/tables.inc"
  };
  CodeTables tables{};
  for (u32 table = 0; table < kTables; ++table) {
    u32 entry = 0;
    for (u32 length = 1; length <= 8; ++length) {
      for (u32 symbol = 0; symbol <= kEscape; ++symbol) {
        if (kLengths[table][symbol] != static_cast<char>('0' + length)) continue;
        add_code(tables, table, symbol, length, entry);
        entry += 256U >> length;
      }
    }
  }
  for (u32 residual = 0; residual < 256; ++residual) {
    tables.encode[kStoredTable][residual] = residual << 24U | 8U;
    tables.decode[kStoredTable][residual] = 8;
  }
  return tables;
}

GRADWIRE_DEVICE_TABLE constexpr CodeTables kCodeTables = make_code_tables();

/// Turns eight exponents into residuals and back, as two words of four bytes.
///
/// The arithmetic is on whole words. An escape may thus change its neighbor's residual by one, but
/// each direction takes one multiplication for four exponents, under either predictor.
class Predictor {
 public:
  static constexpr u32 kMeanOffset = 10;
  static constexpr u32 kPreviousOffset = 7;

  GRADWIRE_DEVICE explicit Predictor(u32 table) : is_previous_(table / (kTables / 2) == 1) {}

  GRADWIRE_DEVICE Pair residuals(Pair exponents, u32 mean) const {
    const u32 factor = is_previous_ ? 1U - 256 : 1;
    const u32 first = first_offset(mean);
    const u32 second = second_offset(first, exponents.words[0]);
    return {{exponents.words[0] * factor + first, exponents.words[1] * factor + second}};
  }

  GRADWIRE_DEVICE Pair exponents(Pair residuals, u32 mean) const {
    const u32 inverse = is_previous_ ? kEachByte : 1;
    const u32 first = first_offset(mean);
    const u32 four = (residuals.words[0] - first) * inverse;
    return {{four, (residuals.words[1] - second_offset(first, four)) * inverse}};
  }

 private:
  static constexpr u32 kEachByte = 0x01010101;

  GRADWIRE_DEVICE u32 first_offset(u32 mean) const {
    const u32 offset = is_previous_ ? kPreviousOffset * kEachByte + 1 : kMeanOffset * kEachByte;
    return offset - mean * (is_previous_ ? 1 : kEachByte);
  }
  GRADWIRE_DEVICE u32 second_offset(u32 first, u32 first_four) const {
    return is_previous_ ? kPreviousOffset * kEachByte - (first_four >> 24U) : first;
  }

  bool is_previous_;
};

}  // namespace gradwire::device
