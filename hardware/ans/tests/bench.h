// Drives one simulated ANS core through its ports.
#pragma once

#include <algorithm>
#include <bit>

#include "Vcores.h"
#include "base/bytes.h"
#include "bench/simulation.h"

namespace gradwire::hardware {

struct Result {
  Bytes output;
  bool error = false;
  std::size_t cycles = 0;  ///< from the start command to `done`
};

class Bench {
 public:
  Bench(bool decodes, unsigned lanes) : lanes_(lanes), simulation_(lanes) {
    top().decodes = decodes ? 1 : 0;
    top().lanes_log2 = static_cast<std::uint8_t>(std::countr_zero(lanes));
    top().table_valid = 0;
    reset();
  }

  void reset() { simulation_.reset(); }
  void stall(Stalls stalls) { simulation_.stall(stalls); }

  void load(const std::vector<std::uint64_t>& words) {
    top().table_valid = 1;
    for (std::size_t address = 0; address < words.size(); ++address) {
      top().table_address = static_cast<std::uint8_t>(address);
      top().table_data = words[address];
      simulation_.settle();
      require(top().table_ready != 0, "an idle core refuses its table");
      simulation_.tick();
    }
    top().table_valid = 0;
  }

  Result encode(const Bytes& symbols) {
    std::vector<Beat> beats((symbols.size() + lanes_ - 1) / lanes_);
    for (std::size_t i = 0; i < beats.size() * lanes_; ++i) {
      const std::uint64_t symbol = i < symbols.size() ? symbols[i] : simulation_.random()() % 16;
      beats[i / lanes_].data[i % lanes_ / 2] |=
          static_cast<std::uint8_t>(symbol << i % lanes_ % 2 * 4);
    }
    std::ranges::reverse(beats);
    Result result = run(symbols.size(), beats);
    for (const Beat& beat : out_->beats()) {
      const std::uint8_t* const end = beat.data.data() + 2 * lanes_;
      require(beat.last || beat.count == 2 * lanes_, "a short beat is not the last");
      result.output.insert(result.output.begin(), end - beat.count, end);
    }
    return result;
  }

  Result decode(const Bytes& stream, std::size_t n) {
    const std::size_t width = 2 * lanes_;
    std::vector<Beat> beats(std::max<std::size_t>((stream.size() + width - 1) / width, 1));
    beats.back() = Beat::noise(simulation_.random());
    for (std::size_t i = 0; i < stream.size(); ++i) beats[i / width].data[i % width] = stream[i];
    beats.back().count = static_cast<std::uint8_t>(stream.size() - (beats.size() - 1) * width);
    beats.back().last = true;
    Result result = run(n, beats);
    const std::vector<Beat>& out = out_->beats();
    require(out.size() == (n + lanes_ - 1) / lanes_, "the number of symbols is wrong");
    for (std::size_t i = 0; i < n; ++i)
      result.output.push_back((out[i / lanes_].data[i % lanes_ / 2] >> i % lanes_ % 2 * 4) % 16);
    return result;
  }

  /// Starts a stream of noise and leaves it unfinished.
  void abandon(unsigned cycles) {
    for (unsigned i = 0; i < cycles; ++i)
      in_->push({.data = Beat::noise(simulation_.random()).data});
    top().start_symbols = 100;
    stall({.output = 50});
    simulation_.run(cycles);
    stall({});
  }

 private:
  Vcores& top() { return simulation_.top(); }

  Result run(std::size_t n, const std::vector<Beat>& beats) {
    for (const Beat& beat : beats) in_->push(beat);
    top().start_symbols = static_cast<std::uint32_t>(n);
    const std::size_t cycles = simulation_.run(100 * (beats.size() + n / lanes_ + 100));
    require(cycles > 0, "the core hangs");
    simulation_.require_complete();
    return {.output = {}, .error = top().error != 0, .cycles = cycles};
  }

  std::size_t lanes_;
  Simulation<Vcores> simulation_;
  Source* in_ = &simulation_.add_source(
      {top().in_valid, top().in_ready, top().in_data, 16, &top().in_bytes, &top().in_last});
  Sink* out_ = &simulation_.add_sink(
      {top().out_valid, top().out_ready, top().out_data, 16, &top().out_bytes, &top().out_last});
};

}  // namespace gradwire::hardware
