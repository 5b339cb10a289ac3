// Times the plugin's history on one core that both encodes and decodes, without sockets.
//
// Usage: gradwire_bench_history MEGABYTES SHARE_OF_WORDS_CHANGED. It prints the median step's GB/s,
// the size fraction, and the memory of the sender, the receiver and the whole process over the
// size of the weights. bench/nccl/cores.py makes a table of that.
//
// Without arguments it prints the CPU time of a loopback connection that carries no repeats, over
// that of one without a history. Its bytes are incompressible, which is the worst case.
#include <ctime>
#include <fstream>
#include <iostream>
#include <unistd.h>

#include "support/history_testing.h"

namespace {

using namespace gradwire;
using nccl::history::kPageBytes;

double cpu_seconds() { return static_cast<double>(std::clock()) / CLOCKS_PER_SEC; }

double resident_bytes() {
  double pages = 0;
  std::ifstream("/proc/self/statm") >> pages >> pages;
  return pages * static_cast<double>(::getpagesize());
}

/// NCCL's buffers start at a page. `memory` has one to spare.
std::span<std::uint8_t> page_aligned(Bytes& memory) {
  const std::size_t offset = -reinterpret_cast<std::uintptr_t>(memory.data()) % kPageBytes;
  return std::span(memory).subspan(offset, memory.size() - kPageBytes);
}

void measure(std::size_t size, double share) {
  constexpr int kWarmUpSteps = 4;
  constexpr int kSteps = 5;
  std::mt19937_64 random(size);
  Bytes sent = testing::random_weights(size + kPageBytes, random);
  Bytes received((std::size_t{8} << 20U) + kPageBytes);  // NCCL has 4 MiB for each of two channels.
  const std::span weights = page_aligned(sent);
  const std::span ring = page_aligned(received);
  const double before = resident_bytes();
  const auto sending = std::make_shared<nccl::history::Monitor>(nccl::history::Settings());
  const auto receiving = std::make_shared<nccl::history::Monitor>(nccl::history::Settings());
  testing::HistoryPair pair(sending, receiving);
  std::vector<double> seconds;
  std::size_t payload_bytes = 0;
  for (int step = -kWarmUpSteps; step < kSteps; ++step) {
    testing::change_words(weights, share, random);
    const double start = cpu_seconds();
    pair.transfer(weights, ring, transport::kMaxPieceBytes);
    if (step >= 0) seconds.push_back(cpu_seconds() - start);
    payload_bytes = pair.take_payload_bytes();
  }
  std::ranges::sort(seconds);
  const auto relative = [&](auto bytes) {
    return static_cast<double>(bytes) / static_cast<double>(size);
  };
  std::cout << 1e-9 / relative(seconds[kSteps / 2]) << ' ' << relative(payload_bytes) << ' '
            << relative(sending->budget().held_bytes()) << ' '
            << relative(receiving->budget().held_bytes()) << ' '
            << relative(resident_bytes() - before) << '\n';
}

void measure_without_repeats() {
  constexpr std::size_t kMessageBytes = std::size_t{1} << 20U;
  constexpr std::size_t kMessages = 8;
  std::mt19937_64 random(1);  // NOLINT(bugprone-random-generator-seed)
  std::vector<std::uint64_t> words(kMessages * kMessageBytes / 8);
  std::ranges::generate(words, std::ref(random));
  const auto monitor = std::make_shared<nccl::history::Monitor>(nccl::history::Settings());
  testing::LoopbackConnection with(testing::transport_context(transport::Options(), monitor));
  testing::LoopbackConnection without(testing::transport_context());
  Bytes buffer(kMessageBytes);
  const auto time = [&](testing::LoopbackConnection& connection) {
    for (std::uint64_t& word : words) word = (word ^ word >> 29U) * 0x9E3779B97F4A7C15;
    const double start = cpu_seconds();
    for (std::size_t i = 0; i < kMessages; ++i)
      connection.transfer(bytes_of(std::span(words)).subspan(i * kMessageBytes, kMessageBytes),
                          buffer);
    return cpu_seconds() - start;
  };
  // Each ratio covers 130 MB, and so includes work that is done only now and then.
  std::vector<double> ratios(25);
  for (double& ratio : ratios) {
    std::array<double, 2> seconds{};
    for (std::size_t i = 0; i < 32; ++i) seconds[i % 2] += time(i % 2 == 0 ? with : without);
    ratio = seconds[0] / seconds[1];
  }
  std::ranges::sort(ratios);
  std::cout << ratios[ratios.size() / 2] << '\n';
}

}  // namespace

int main(int count, char** arguments) try {
  if (count == 1) {
    measure_without_repeats();
    return 0;
  }
  if (count != 3) throw std::invalid_argument("expected MEGABYTES SHARE_OF_WORDS_CHANGED");
  measure(std::stoul(arguments[1]) * 1'000'000, std::stod(arguments[2]));
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return 1;
}
