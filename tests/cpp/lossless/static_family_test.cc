// Prebuilt tables, and what they do for small tensors.
#include <cstring>
#include <fstream>
#include <iterator>
#include <map>
#include <random>
#include <string>
#include <vector>

#include <gmock/gmock.h>
#include <gtest/gtest.h>

#include "base/hash.h"
#include "gradwire/compress.h"
#include "gradwire/frame.h"
#include "stages/entropy/huffman.h"
#include "stages/entropy/static_tables.h"
#include "support/entropy_testing.h"

namespace gradwire {
namespace {

using entropy::StaticTable;
using ::testing::HasSubstr;

TensorView view(const Tensor& tensor) { return {tensor.dtype, tensor.shape, tensor.data}; }

/// One tensor of a safetensors file of tests/data whose dtype is `dtype`, cut out by offsets.
std::vector<Tensor> sample_tensors(const std::string& name) {
  std::ifstream file(std::string(GRADWIRE_TESTS_DIR) + "/data/" + name + ".safetensors",
                     std::ios::binary);
  const std::vector<char> bytes((std::istreambuf_iterator<char>(file)), {});
  std::vector<Tensor> tensors;
  if (bytes.size() < 8) return tensors;
  std::uint64_t length = 0;
  std::memcpy(&length, bytes.data(), 8);
  const std::string header(bytes.data() + 8, length);
  const auto numbers = [&](std::size_t at) {
    std::vector<std::uint64_t> list;
    for (at = header.find('[', at) + 1; header[at - 1] != ']';) {
      std::size_t used = 0;
      if (header[at] == ']') break;
      list.push_back(std::stoull(header.substr(at, 20), &used));
      at += used + 1;
    }
    return list;
  };
  for (std::size_t at = 0; (at = header.find("\"dtype\":\"", at)) != std::string::npos; ++at) {
    const std::size_t word = at + 9;
    Tensor tensor;
    tensor.dtype = parse_dtype(header.substr(word, header.find('"', word) - word));
    tensor.shape = numbers(header.find("\"shape\"", at));
    const auto offsets = numbers(header.find("\"data_offsets\"", at));
    const auto data = bytes.begin() + 8 + static_cast<std::ptrdiff_t>(length);
    tensor.data.assign(data + static_cast<std::ptrdiff_t>(offsets[0]),
                       data + static_cast<std::ptrdiff_t>(offsets[1]));
    tensors.push_back(std::move(tensor));
  }
  return tensors;
}

/// At most `most` pieces of about `bytes`: whole rows where a row fits, and otherwise parts of one.
std::vector<Tensor> cut_pieces(const TensorView& tensor, std::size_t bytes, std::size_t most) {
  std::vector<Tensor> pieces;
  if (tensor.data.size() <= bytes) return pieces;
  const std::size_t width = element_size(tensor.dtype);
  const std::uint64_t rows = tensor.shape.size() < 2 ? 1 : tensor.shape[0];
  const auto row = static_cast<std::size_t>(tensor.data.size() / rows);
  const bool in_rows = rows > 1 && row <= bytes;
  const std::size_t unit = in_rows ? row : width;
  const std::size_t size = bytes / unit * unit;
  // Parts of a row must not go on in the next one: each has bytes / size parts and a rest.
  const std::size_t a_row = in_rows ? tensor.data.size() / size : row / size;
  const std::size_t count = in_rows ? a_row : a_row * static_cast<std::size_t>(rows);
  const std::size_t taken = std::min(most, count);
  for (std::size_t k = 0; k < taken; ++k) {
    const std::size_t piece = k * count / taken;
    const std::size_t at = in_rows ? piece * size : piece / a_row * row + piece % a_row * size;
    Tensor cut{tensor.dtype, {size / unit}, {}};
    if (in_rows) cut.shape.insert(cut.shape.end(), tensor.shape.begin() + 1, tensor.shape.end());
    const auto part = tensor.data.subspan(at, size);
    cut.data.assign(part.begin(), part.end());
    pieces.push_back(std::move(cut));
  }
  return pieces;
}

/// Tensors of 0.5 KiB to 16 KiB that the family was not trained on.
std::vector<Tensor> small_tensors() {
  std::vector<Tensor> small;
  for (const char* name : {"gpt-bf16-mid-r0", "resnet18-bf16-mid-r0"}) {
    for (const Tensor& tensor : sample_tensors(name)) {
      for (std::size_t bytes = 512; bytes <= 16384; bytes *= 2) {
        for (Tensor& piece : cut_pieces(view(tensor), bytes, 2)) {
          small.push_back(std::move(piece));
        }
      }
    }
  }
  return small;
}

std::vector<std::uint8_t> compressed(const Tensor& tensor, Tables tables) {
  CompressOptions options;
  options.tables = tables;
  return compress(view(tensor), options);
}

/// The bytes that the family's hash is over: for each table u64 id, u16 alphabet, u8 pairs and its
/// frequencies, u16 each: `alphabet` of them, with pairs 256.
Bytes canonical_bytes(std::span<const StaticTable> tables) {
  Bytes bytes;
  ByteWriter out(bytes);
  for (const StaticTable& table : tables) {
    out.u64(table.id);
    out.u16(static_cast<std::uint16_t>(table.alphabet));
    out.u8(table.pairs ? 1 : 0);
    const unsigned symbols = table.pairs ? entropy::kMaxSymbols : table.alphabet;
    for (unsigned s = 0; s < symbols; ++s) out.u16(table.frequencies[s]);
  }
  return bytes;
}

TEST(StaticFamily, CodesEverySymbolAndHasItsHash) {
  for (const StaticTable& table : entropy::static_tables()) {
    const unsigned symbols = table.pairs ? entropy::kMaxSymbols : table.alphabet;
    for (unsigned s = 0; s < symbols; ++s) {
      EXPECT_GT(table.frequencies[s], 0) << table.id << ", symbol " << s;
      EXPECT_GT(entropy::static_code(table).lengths[s], 0) << table.id << ", symbol " << s;
    }
  }
  EXPECT_EQ(hash64(canonical_bytes(entropy::static_tables())), 0x962cbc35319b932c)
      << "docs/spec/format.md 4.5 has this hash";
}

TEST(StaticFamily, DecodesAfterARoundTrip) {
  std::mt19937_64 random(3);
  for (const StaticTable& family : entropy::static_tables()) {
    for (const auto coder : {entropy::CoderId::huffman, entropy::CoderId::ans}) {
      entropy::Table table;
      table.source = entropy::Source::fixed;
      table.coder = coder;
      table.pairs = family.pairs;
      table.static_id = family.id;
      entropy::resolve(table, family.alphabet, "test");
      const auto symbols = entropy::testing::random_symbols(random, 1000, family.alphabet, 2);
      entropy::testing::expect_round_trip(table, symbols, 1);
    }
  }
}

TEST(StaticFamily, ServesSmallTensorsItWasNotTrainedOn) {
  std::map<Tables, std::size_t> sizes;
  std::size_t with_static = 0;
  const auto tensors = small_tensors();
  ASSERT_GT(tensors.size(), 100u);
  for (const Tensor& tensor : tensors) {
    std::map<Tables, std::size_t> now;
    for (const Tables tables : {Tables::dynamic, Tables::fixed, Tables::hybrid}) {
      const auto frame = compressed(tensor, tables);
      now[tables] = frame.size();
      ASSERT_EQ(decompress(frame).data, tensor.data);
      if (tables == Tables::hybrid) {
        with_static += tensor_info(frame).tables.find("static") != std::string::npos;
      }
    }
    // The choice compares bits; each of the tensor's streams is then filled up to a byte.
    const std::size_t streams = tensor.data.size() / 2 < 2048   ? 1
                                : tensor.data.size() / 2 < 8192 ? 2
                                                                : 8;
    EXPECT_LT(now[Tables::hybrid], now[Tables::dynamic] + streams) << tensor.data.size();
    EXPECT_LT(now[Tables::hybrid], now[Tables::fixed] + streams) << tensor.data.size();
    for (const auto& [tables, size] : now) sizes[tables] += size;
  }
  EXPECT_GT(with_static * 2, tensors.size());
  EXPECT_LT(sizes[Tables::hybrid] * 1000, sizes[Tables::dynamic] * 997);
}

TEST(StaticFamily, HasNoTableOfAnUnknownId) {
  const Tensor tensor = small_tensors().front();
  CompressOptions options;
  options.tables = Tables::fixed;
  options.checksum = false;
  const auto frame = compress(view(tensor), options);
  const std::string used = tensor_info(frame).tables;
  ASSERT_THAT(used, HasSubstr("static"));
  // `tables` is section 2: its id, its length, count 1, form, base, and last the table's id.
  const auto id = static_cast<std::uint8_t>(std::stoul(used.substr(used.find("static ") + 7)));
  for (std::size_t at = 8; at + 6 < frame.size(); ++at) {
    if (frame[at] != 2 || frame[at + 1] < 4 || frame[at + 1] > 6 || frame[at + 2] != 1) continue;
    const std::size_t last = at + 1 + frame[at + 1];
    if (last >= frame.size() || frame[last] != id) continue;
    auto changed = frame;
    changed[last] = 127;
    try {
      decompress(changed);
      FAIL() << "a table was found";
    } catch (const Error& error) {
      EXPECT_EQ(error.kind(), ErrorKind::unsupported);
      EXPECT_THAT(error.what(), HasSubstr("static table 127"));
    }
    return;
  }
  FAIL() << "no tables section";
}

}  // namespace
}  // namespace gradwire
