#include "lossless/hybrid_huffman/block.h"

#include "base/fail.h"

namespace gradwire::lossless::hybrid_huffman {
namespace {

/// The byte has the predictor in its two low bits, and the table in the others.
constexpr unsigned kPredictorBits = 2;
constexpr unsigned kDynamicTable = 63;

}  // namespace

BlockChoice BlockChoice::from_byte(std::uint8_t byte, std::uint64_t chunk) {
  const unsigned predictor = byte & 3U;
  const unsigned table = byte >> kPredictorBits;
  if (predictor > static_cast<unsigned>(Predictor::mean))
    fail(ErrorKind::corrupt, "index, chunk {}: got predictor {}, expected 0 to 2", chunk,
         predictor);
  BlockChoice choice{.predictor = static_cast<Predictor>(predictor), .fixed_table = {}};
  if (table == kDynamicTable) return choice;
  if (table >= kFixedTables)
    fail(ErrorKind::unsupported, "index, chunk {}: unknown fixed table {}", chunk, table);
  choice.fixed_table = static_cast<std::uint8_t>(table);
  return choice;
}

std::uint8_t BlockChoice::to_byte() const noexcept {
  const unsigned table = fixed_table.value_or(kDynamicTable);
  return static_cast<std::uint8_t>(table << kPredictorBits | static_cast<unsigned>(predictor));
}

}  // namespace gradwire::lossless::hybrid_huffman
