// Prints how many symbols per second the library's ANS coder handles on one core, for comparison
// with the cores in hardware/ (docs/papers/ans.md).
//   build/bench/bench/ans_bench FILE.safetensors

#include "stages/entropy/ans.h"

#include <algorithm>
#include <array>
#include <bit>
#include <chrono>
#include <cstdint>
#include <exception>
#include <iostream>
#include <stdexcept>
#include <vector>

#include "float_tensors.h"

namespace {

namespace entropy = gradwire::entropy;

constexpr std::size_t kAnsSymbols = 16384;
constexpr int kAnsAlphabet = 16;
constexpr int kAnsCalls = 20000;

/// The first exponents of the first tensor that has enough, as distances from the largest.
std::vector<std::uint8_t> exponents_of(const char* path) {
  for (const auto& tensor : gradwire::bench::read_tensors(path)) {
    if (tensor.values.size() < kAnsSymbols) continue;
    std::vector<std::uint8_t> symbols(kAnsSymbols);
    for (std::size_t i = 0; i < kAnsSymbols; ++i)
      symbols[i] = static_cast<std::uint8_t>(std::bit_cast<std::uint32_t>(tensor.values[i]) >> 23U);
    const int largest = std::ranges::max(symbols);
    for (std::uint8_t& symbol : symbols)
      symbol = static_cast<std::uint8_t>(std::min(largest - symbol, kAnsAlphabet - 1));
    return symbols;
  }
  throw std::runtime_error("it has no tensor of 16,384 floats");
}

/// Returns the millions of symbols per second in the fastest call.
template <typename Call>
int best_rate(const Call& call) {
  using Clock = std::chrono::steady_clock;
  auto best = std::chrono::duration<double, std::micro>::max();
  for (int i = 0; i < kAnsCalls; ++i) {
    const auto start = Clock::now();
    call();
    best = std::min<decltype(best)>(best, Clock::now() - start);
  }
  return static_cast<int>(kAnsSymbols / best.count());
}

void print_rates(const std::vector<std::uint8_t>& symbols) {
  std::vector<std::uint64_t> counts(kAnsAlphabet);
  for (const std::uint8_t symbol : symbols) ++counts[symbol];
  const entropy::Table table{
      .coder = entropy::CoderId::ans,
      .alphabet = kAnsAlphabet,
      .values = entropy::normalised_frequencies(counts),
  };
  const entropy::AnsEncoder encoder(table);
  const entropy::AnsDecoder decoder(table);
  std::vector<std::uint8_t> stream(entropy::encode_room(kAnsSymbols) + entropy::kReadSlack);
  std::vector<std::uint8_t> restored(kAnsSymbols);
  std::array<std::uint16_t, 1> size{};
  bool is_valid = false;

  const int encoding = best_rate(
      [&] { encoder.encode(symbols.data(), kAnsSymbols, 0, stream.data(), size.data()); });
  const int decoding = best_rate(
      [&] { is_valid = decoder.decode(stream.data(), size, kAnsSymbols, 0, restored.data(), {}); });
  if (!is_valid || restored != symbols) throw std::runtime_error("the decoded symbols differ");
  std::cout << "Million symbols per second: encoder " << encoding << ", decoder " << decoding
            << '\n';
}

}  // namespace

int main(int argc, char** argv) {
  if (argc != 2) {
    std::cerr << "usage: ans_bench FILE.safetensors\n";
    return 2;
  }
  try {
    print_rates(exponents_of(argv[1]));
  } catch (const std::exception& error) {
    std::cerr << "ans_bench: cannot measure with " << argv[1] << ": " << error.what() << '\n';
    return 1;
  }
}
