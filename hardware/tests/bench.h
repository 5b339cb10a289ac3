// Drives one simulated core through its ports and checks the ready/valid rules on the way.
#pragma once

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <cstring>
#include <random>
#include <stdexcept>
#include <vector>

#include "Vcores.h"

namespace gradwire::hardware {

using Bytes = std::vector<std::uint8_t>;

struct Result {
  Bytes output;
  bool error = false;
  std::size_t cycles = 0;  ///< from the start command to `done`
};

class Bench {
 public:
  /// Registers start with random bits, as they would after power-up.
  Bench(bool decodes, unsigned lanes) : lanes_(lanes), top_(randomized(context_)) {
    top_.decodes = decodes ? 1 : 0;
    top_.lanes_log2 = static_cast<std::uint8_t>(std::countr_zero(lanes));
    reset();
  }

  void reset() {
    top_.table_valid = top_.start_valid = top_.in_valid = 0;
    top_.reset = 1;
    settle();
    tick();
    top_.reset = 0;
  }

  /// From now on, input pauses and output is refused in these percentages of the cycles.
  void stall(unsigned input, unsigned output) { stalls_ = {input, output}; }

  void load(const std::vector<std::uint64_t>& words) {
    top_.table_valid = 1;
    for (std::size_t address = 0; address < words.size(); ++address) {
      top_.table_address = static_cast<std::uint8_t>(address);
      top_.table_data = words[address];
      settle();
      require(top_.table_ready != 0, "an idle core refuses its table");
      tick();
    }
    top_.table_valid = 0;
  }

  Result encode(const Bytes& symbols) {
    std::vector<Beat> beats((symbols.size() + lanes_ - 1) / lanes_);
    for (std::size_t i = 0; i < beats.size() * lanes_; ++i) {
      const std::uint64_t symbol = i < symbols.size() ? symbols[i] : random_() % 16;
      beats[i / lanes_].data[i % lanes_ / 2] |=
          static_cast<std::uint8_t>(symbol << i % lanes_ % 2 * 4);
    }
    std::ranges::reverse(beats);
    Result result = run(symbols.size(), beats);
    for (const Beat& beat : beats) {
      const std::uint8_t* const end = beat.data.data() + 2 * lanes_;
      require(&beat == &beats.back() || beat.bytes == 2 * lanes_, "a short beat is not the last");
      result.output.insert(result.output.begin(), end - beat.bytes, end);
    }
    return result;
  }

  Result decode(const Bytes& stream, std::size_t n) {
    const std::size_t width = 2 * lanes_;
    std::vector<Beat> beats(std::max<std::size_t>((stream.size() + width - 1) / width, 1));
    for (std::size_t i = 0; i < beats.size() * width; ++i) {
      beats[i / width].data[i % width] =
          i < stream.size() ? stream[i] : static_cast<std::uint8_t>(random_());
    }
    beats.back().bytes = static_cast<std::uint8_t>(stream.size() - (beats.size() - 1) * width);
    Result result = run(n, beats);
    require(beats.size() == (n + lanes_ - 1) / lanes_, "the number of symbols is wrong");
    for (std::size_t i = 0; i < n; ++i)
      result.output.push_back((beats[i / lanes_].data[i % lanes_ / 2] >> i % lanes_ % 2 * 4) % 16);
    return result;
  }

  /// Starts a stream of noise and leaves it unfinished.
  void abandon(unsigned cycles) {
    top_.start_symbols = 100;
    top_.start_valid = top_.in_valid = 1;
    for (unsigned i = 0; i < cycles; ++i) {
      offer(noise(), false);
      top_.out_ready = random_() % 2;
      settle();
      tick();
    }
  }

 private:
  struct Beat {
    std::array<std::uint8_t, 16> data{};
    std::uint8_t bytes = 0;
    bool operator==(const Beat&) const = default;
  };

  static VerilatedContext* randomized(VerilatedContext& context) {
    context.threads(1);
    context.randReset(2);
    context.randSeed(1);
    return &context;
  }

  static void require(bool holds, const char* problem) {
    if (!holds) throw std::runtime_error(problem);
  }

  void settle() {
    top_.clk = 0;
    top_.eval();
  }

  void tick() {
    top_.clk = 1;
    top_.eval();
  }

  Beat noise() {
    const std::array<std::uint64_t, 2> bits{random_(), random_()};
    return {.data = std::bit_cast<decltype(Beat::data)>(bits), .bytes = 3};
  }

  void offer(const Beat& beat, bool last) {
    std::memcpy(top_.in_data.data(), beat.data.data(), beat.data.size());
    top_.in_bytes = beat.bytes;
    top_.in_last = last ? 1 : 0;
  }

  /// Sends `beats` and replaces them with those that come out.
  Result run(std::size_t n, std::vector<Beat>& beats) {
    const std::size_t limit = 100 * (beats.size() + n / lanes_ + 100);
    std::vector<Beat> received;
    std::size_t sent = 0;
    std::size_t cycles = 0;
    bool refused = false;
    bool ended = false;
    top_.start_symbols = static_cast<std::uint32_t>(n);
    top_.start_valid = 1;
    while (cycles == 0 || top_.done == 0) {
      require(++cycles < limit, "the core hangs");
      if (top_.in_valid == 0) {
        top_.in_valid = sent < beats.size() && random_() % 100 >= stalls_[0] ? 1 : 0;
        offer(top_.in_valid != 0 ? beats[sent] : noise(), sent + 1 >= beats.size());
      }
      top_.out_ready = random_() % 100 >= stalls_[1] ? 1 : 0;
      settle();
      require((top_.start_ready != 0) == (cycles == 1), "start_ready is wrong");
      require(!refused || top_.out_valid != 0, "a beat was withdrawn");
      if (top_.out_valid != 0) {
        Beat beat{.bytes = top_.decodes != 0 ? std::uint8_t{0} : top_.out_bytes};
        std::memcpy(beat.data.data(), top_.out_data.data(), beat.data.size());
        require(refused ? beat == received.back() : !ended, "a beat changed or follows the last");
        if (!refused) received.push_back(beat);
        refused = top_.out_ready == 0;
        ended = top_.out_last != 0;
      }
      const bool accepted = top_.in_valid != 0 && top_.in_ready != 0;
      tick();
      top_.start_valid = 0;
      if (accepted) top_.in_valid = 0;
      sent += accepted ? 1 : 0;
    }
    require(sent == beats.size() && !refused && (ended || received.empty()), "done came early");
    beats = std::move(received);
    return {.output = {}, .error = top_.error != 0, .cycles = cycles};
  }

  std::size_t lanes_;
  std::array<unsigned, 2> stalls_{};
  std::mt19937_64 random_{lanes_};
  VerilatedContext context_;
  Vcores top_;
};

}  // namespace gradwire::hardware
