#include "stages/entropy/sequence.h"

#include <algorithm>
#include <mutex>
#include <vector>

#include "base/never_destroyed.h"
#include "stages/entropy/ans.h"
#include "stages/entropy/huffman.h"
#include "stages/entropy/static_tables.h"

namespace gradwire::entropy {
namespace {

/// Whether building the large lookup table would cost more than it saves. A code of many symbols
/// takes longer to build, and yields fewer symbols per lookup.
bool is_short(const Table& table, std::uint64_t symbols) {
  const auto unused = static_cast<std::uint64_t>(std::ranges::count(table.values, 0));
  return symbols < 1024 + 8 * (kMaxSymbols - unused);
}

std::shared_ptr<const SequenceEncoder> new_encoder(const Table& table, std::uint64_t symbols) {
  if (table.coder == CoderId::ans) return std::make_shared<AnsEncoder>(table);
  return std::make_shared<HuffmanEncoder>(table.values, table.pairs, symbols);
}

std::shared_ptr<const SequenceDecoder> new_decoder(const Table& table, std::uint64_t symbols) {
  if (table.coder == CoderId::ans) return std::make_shared<AnsDecoder>(table);
  if (is_short(table, symbols))
    return std::make_shared<ShortHuffmanDecoder>(table.values, table.pairs);
  return std::make_shared<HuffmanDecoder>(table.values, table.pairs);
}

/// Coders by a prebuilt table, made for many symbols when one is first asked for, and kept.
struct PrebuiltCoders {
  std::once_flag once;
  std::shared_ptr<const SequenceEncoder> encoder;
  std::shared_ptr<const SequenceDecoder> decoder;
};

const PrebuiltCoders& prebuilt_coders(const Table& table) {
  static NeverDestroyed<std::vector<PrebuiltCoders>> all(2 * static_tables().size());
  const auto place =
      static_cast<std::size_t>(find_static_table(table.static_id) - static_tables().data());
  PrebuiltCoders& coders = (*all)[2 * place + static_cast<std::size_t>(table.coder)];
  std::call_once(coders.once, [&] {
    coders.encoder = new_encoder(table, UINT64_MAX);
    coders.decoder = new_decoder(table, UINT64_MAX);
  });
  return coders;
}

}  // namespace

unsigned stream_count(const Table& table, unsigned streams_log2) noexcept {
  return table.coder == CoderId::huffman ? 1u << streams_log2 : 1u;
}

std::shared_ptr<const SequenceEncoder> make_encoder(const Table& table, std::uint64_t symbols) {
  return table.source == Source::fixed ? prebuilt_coders(table).encoder
                                       : new_encoder(table, symbols);
}

std::shared_ptr<const SequenceDecoder> make_decoder(const Table& table, std::uint64_t symbols) {
  return table.source == Source::fixed ? prebuilt_coders(table).decoder
                                       : new_decoder(table, symbols);
}

}  // namespace gradwire::entropy
