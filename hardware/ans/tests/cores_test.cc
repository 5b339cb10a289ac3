#include <fstream>
#include <iostream>
#include <optional>
#include <string>

#include <gtest/gtest.h>

#include "../tables.h"
#include "bench.h"
#include "bench/tensor_file.h"
#include "frame_streams.h"
#include "gradwire/compress.h"
#include "gradwire/methods.h"

namespace gradwire::hardware {
namespace {

using entropy::Table;

Table table_of(const std::vector<std::uint64_t>& weights) {
  return {
      .coder = entropy::CoderId::ans,
      .alphabet = static_cast<std::uint16_t>(weights.size()),
      .values = entropy::normalised_frequencies(weights),
  };
}

/// 1 to 16 symbols, some of them absent, from uniform to very skewed.
Table random_table(Random& random) {
  std::vector<std::uint64_t> weights(1 + random() % kSymbols);
  const std::uint64_t spread = 1 + random() % 16;
  for (std::uint64_t& weight : weights) {
    weight = random() % 8;
    weight <<= random() % spread;
  }
  ++weights[random() % weights.size()];
  return table_of(weights);
}

/// Drawn by their frequencies or, which makes long streams, evenly.
Bytes random_symbols(const Table& table, std::size_t n, Random& random) {
  const bool evenly = random() % 2 == 0;
  Bytes pool;
  for (std::uint8_t s = 0; s < kSymbols; ++s)
    pool.insert(pool.end(), evenly && table.values[s] > 0 ? 1 : table.values[s], s);
  Bytes symbols(n);
  for (std::uint8_t& symbol : symbols) symbol = pool[random() % pool.size()];
  return symbols;
}

Bytes library_encode(const Table& table, const Bytes& symbols) {
  Bytes stream(entropy::encode_room(symbols.size()));
  std::uint16_t size = 0;
  entropy::AnsEncoder(table).encode(symbols.data(), symbols.size(), 0, stream.data(), &size);
  stream.resize(size);
  return stream;
}

/// Returns the spec that the manual names for the cores.
std::string documented_spec() {
  std::ifstream page(GRADWIRE_TESTS_DIR "/../docs/papers/ans.md");
  for (std::string text; std::getline(page, text, '`');)
    if (text.starts_with("lossless(")) return text;
  throw std::runtime_error("docs/papers/ans.md names no spec");
}

/// Compresses each tensor of a file in tests/data.
std::vector<Bytes> frames_of(const std::string& name, const std::string& spec) {
  const TensorFile file(GRADWIRE_TESTS_DIR "/data/" + name + ".safetensors");
  std::vector<Bytes> frames;
  frames.reserve(file.tensors().size());
  for (const TensorView& tensor : file.tensors())
    frames.push_back(compress(tensor, parse_method(spec)));
  return frames;
}

class Cores : public ::testing::TestWithParam<unsigned> {
 protected:
  void load(const Table& table) {
    table_ = table;
    encoder_.load(encoder_table(table));
    decoder_.load(decoder_table(table));
  }

  /// Returns whether anything stalls.
  bool stall_at_random() {
    const Stalls stalls = Stalls::at_random(random_);
    encoder_.stall(stalls);
    decoder_.stall(stalls);
    return stalls.input + stalls.output > 0;
  }

  /// Returns the cycles of the encoder and of the decoder.
  std::array<std::size_t, 2> expect_coding(const Bytes& symbols, const Bytes& stream) {
    const Result encoded = encoder_.encode(symbols);
    const Result decoded = decoder_.decode(stream, symbols.size());
    EXPECT_TRUE(!encoded.error && encoded.output == stream) << symbols.size() << " symbols";
    EXPECT_TRUE(!decoded.error && decoded.output == symbols) << symbols.size() << " symbols";
    return {encoded.cycles, decoded.cycles};
  }

  std::array<std::size_t, 2> expect_as_library(const Bytes& symbols) {
    return expect_coding(symbols, library_encode(table_, symbols));
  }

  /// Returns whether the decoder reported an error.
  bool expect_verdict_of_library(const Bytes& stream, std::size_t n) {
    const Result result = decoder_.decode(stream, n);
    const auto symbols = result.error ? std::nullopt : std::optional(result.output);
    EXPECT_TRUE(symbols == library_decode(table_, stream, n)) << stream.size() << " bytes";
    return result.error;
  }

  const Table& table() const { return table_; }
  Bench& encoder() { return encoder_; }
  Bench& decoder() { return decoder_; }
  Random& random() { return random_; }

 private:
  Table table_;
  Bench encoder_{false, GetParam()};
  Bench decoder_{true, GetParam()};
  Random random_{GetParam()};
};

TEST_P(Cores, WriteAndReadEveryStreamInTheFramesOfGradients) {
  // Narrow cores take the longest to simulate, so only the widest gets all files.
  std::vector<std::string> names{"vgg16-bf16-mid-r0"};
  if (GetParam() == 8) {
    names.insert(names.end(), {"gpt-fp32-mid", "gpt-bf16amp-mid-r0", "gpt-bf16-mid-r0"});
    names.insert(names.end(), {"resnet18-bf16-mid-r0", "resnet18-f16-mid"});
  }
  for (const std::string& name : names) {
    SCOPED_TRACE(name);
    std::size_t elements = 0;
    std::size_t stored = 0;
    std::size_t symbols = 0;
    for (const Bytes& frame : frames_of(name, documented_spec())) {
      const FrameStreams found(frame);
      for (const FrameStream& stream : found.streams()) {
        load(stream.table);
        expect_coding(stream.symbols, stream.bytes);
        symbols += stream.symbols.size();
      }
      elements += found.elements();
      stored += found.stored_elements();
    }
    EXPECT_GT(symbols, elements / 10);  // Zeros need no symbols, and one file has 73% of them.
    EXPECT_LT(stored, elements / 100);
  }
}

TEST_P(Cores, MatchTheLibraryOnRandomTablesAndLengthsUnderBackPressure) {
  for (std::size_t i = 0; i < 200; ++i) {
    load(random_table(random()));
    const Bytes symbols = random_symbols(table(), i < 100 ? i : random()() % 600, random());
    const bool stalls = stall_at_random();
    const std::size_t cycles = std::ranges::max(expect_as_library(symbols));
    EXPECT_TRUE(stalls || cycles <= (symbols.size() + 63) / GetParam() + 4) << symbols.size();
  }
}

TEST_P(Cores, TakeTheSameCyclesWhateverTheData) {
  constexpr std::size_t kLength = 4096;
  // Symbol 1 takes 12 bits, the most, and all lanes need their words in the same cycles.
  load(table_of({4095, 1}));
  std::vector cycles{expect_as_library(Bytes(kLength, 1)), expect_as_library(Bytes(kLength, 0))};
  for (int i = 0; i < 6; ++i) {
    load(random_table(random()));
    cycles.push_back(expect_as_library(random_symbols(table(), kLength, random())));
  }
  for (const std::size_t core : {0U, 1U}) {
    const auto [least, most] = std::ranges::minmax(cycles, {}, [&](auto c) { return c[core]; });
    const double rate = static_cast<double>(kLength) / static_cast<double>(most[core]);
    EXPECT_LE(most[core], least[core] + 1);  // the stream's last beat
    EXPECT_LE(most[core], (kLength + 64) / GetParam() + 3);
    EXPECT_GE(rate, GetParam() * 7.5 / 8);
    std::cout << (core == 0 ? "encoder" : "decoder") << ", LANES=" << GetParam() << ": " << rate
              << " symbols per cycle (" << most[core] << " cycles)\n";
  }
}

TEST_P(Cores, ReportEveryTruncationAndExtension) {
  load(table_of({9, 5, 1, 1, 7}));
  for (const std::size_t n : {0U, 1U, 13U, 32U, 250U}) {
    const Bytes symbols = random_symbols(table(), n, random());
    const Bytes whole = library_encode(table(), symbols);
    for (std::size_t size = 0; size < whole.size() + 50; ++size) {
      Bytes stream = whole;
      stream.resize(size);
      stall_at_random();
      EXPECT_EQ(expect_verdict_of_library(stream, n), size != whole.size());
    }
    expect_as_library(symbols);
  }
}

// ANS is no checksum: some damage yields another valid stream, which both must then decode alike.
TEST_P(Cores, JudgeDamageAsTheLibraryDoes) {
  int errors = 0;
  for (int i = 0; i < 300; ++i) {
    load(random_table(random()));
    stall_at_random();
    std::size_t n = 1 + random()() % 200;
    Bytes stream = library_encode(table(), random_symbols(table(), n, random()));
    const std::size_t bit = random()() % (8 * stream.size());
    if (i % 4 == 0) {
      n = i % 8 == 0 ? n + 1 : n - 1;
    } else {
      stream[bit / 8] ^= static_cast<std::uint8_t>(1U << bit % 8);
    }
    errors += expect_verdict_of_library(stream, n) ? 1 : 0;
  }
  EXPECT_GT(errors, 150);
}

// Only the range check can tell: both streams would end in the right state.
TEST_P(Cores, ReportInitialStatesOutOfRange) {
  load(table_of({1}));
  EXPECT_FALSE(expect_verdict_of_library({0, 0x80, 0, 0}, 1));
  EXPECT_TRUE(expect_verdict_of_library({0, 0x80, 0, 0x80}, 1));
  EXPECT_TRUE(expect_verdict_of_library({0, 0, 0, 0, 0, 0x80}, 1));
}

TEST_P(Cores, ReportASymbolWithoutFrequency) {
  load(table_of({3, 0, 1}));
  for (std::size_t at = 0; at < 43; ++at) {
    Bytes symbols(43, 2);
    symbols[at] = 1;
    EXPECT_TRUE(encoder().encode(symbols).error);
  }
  expect_as_library(Bytes(43, 2));
}

TEST_P(Cores, KeepTheirTableThroughAResetInAnyCycle) {
  load(table_of({9, 5, 1, 1, 7}));
  for (unsigned cycles = 1; cycles < 300 / GetParam(); ++cycles) {
    for (Bench* bench : {&encoder(), &decoder()}) {
      bench->abandon(cycles);
      bench->reset();
    }
    expect_as_library(random_symbols(table(), 40, random()));
  }
}

INSTANTIATE_TEST_SUITE_P(Lanes, Cores, ::testing::Values(1U, 2U, 4U, 8U));

// A frequency is the divisor, and the estimate of the quotient has its own error for each.
TEST(Encoder, MatchesTheLibraryForEveryFrequency) {
  Bench encoder(false, 8);
  for (std::uint64_t frequency = 1; frequency <= 2048; ++frequency) {
    Random random(frequency);
    const Table table = table_of({frequency, 4096 - frequency});
    Bytes symbols(256);
    for (std::uint8_t& symbol : symbols) symbol = random() % 2;
    encoder.load(encoder_table(table));
    ASSERT_TRUE(encoder.encode(symbols).output == library_encode(table, symbols)) << frequency;
  }
}

TEST(Tables, RefuseWhatTheCoresCannotCode) {
  std::vector tables(4, table_of({1, 1}));
  tables[0].pairs = true;
  tables[1].alphabet = 17;
  tables[2].coder = entropy::CoderId::huffman;
  tables[3].values[0] = 1;
  for (const Table& table : tables) {
    EXPECT_THROW(encoder_table(table), Error);
    EXPECT_THROW(decoder_table(table), Error);
  }
}

}  // namespace
}  // namespace gradwire::hardware
