// What does a lossy method cost a rank, beside a memcpy of the gradient? Feedback, selection,
// rounding and coding of one matrix ("encode"), and decoding and adding one body ("decode").
// A rank alone makes both: what it sends it decodes. "threads/" gives the speed-up of two threads.

#include "gradwire/lossy.h"

#include <array>
#include <chrono>
#include <cmath>
#include <cstring>
#include <utility>
#include <vector>

#include <benchmark/benchmark.h>

#include "gradwire/methods.h"
#include "methods/lgc/access.h"

namespace {

using namespace gradwire;

constexpr std::size_t kRows = 4096, kColumns = 2048;
constexpr std::size_t kValues = kRows * kColumns;

/// Laplace variables times a scale that differs by row.
const std::vector<float>& gradient() {
  static const std::vector<float> values = [] {
    std::vector<float> drawn(kValues);
    std::uint64_t state = 1;
    for (std::size_t i = 0; i < kValues; ++i) {
      state = state * 6364136223846793005u + 1442695040888963407u;
      const double uniform = (static_cast<double>(state >> 11) + 1) * 0x1p-53;
      const double scale = 1e-3 * std::exp2(static_cast<double>(i / kColumns % 7));
      drawn[i] = static_cast<float>((state >> 10 & 1 ? scale : -scale) * std::log(uniform));
    }
    return drawn;
  }();
  return values;
}

/// A network of lgc, of the widths that training uses (docs/spec/exchange-protocol.md 9.4);
/// small weights, as what it decodes does not matter here.
std::vector<std::uint8_t> network() {
  constexpr std::array<std::uint16_t, 9> kWidths{64, 128, 256, 64, 4, 32, 64, 128, 32};
  std::size_t floats = 0, from = 1;
  for (std::size_t i = 0; i < kWidths.size(); ++i) {
    const std::size_t taps = i == 4 ? 1 : 3;
    floats += (taps * std::exchange(from, kWidths[i]) + 1) * kWidths[i];
  }
  const std::vector<float> weights(floats + from + 1, 0.01F);
  std::vector<std::uint8_t> bytes{'G', 'W', 'L', 'N', 1, 4};
  const auto append = [&](const auto& list) {
    const auto* first = reinterpret_cast<const std::uint8_t*>(list.data());
    bytes.insert(bytes.end(), first, first + list.size() * sizeof(list[0]));
  };
  append(kWidths);
  append(weights);
  return bytes;
}

/// Seconds of a memcpy of the gradient, best of several.
double copy_seconds() {
  static const double seconds = [] {
    std::vector<float> copy(kValues);
    double best = 1;
    for (int i = 0; i < 20; ++i) {
      const auto start = std::chrono::steady_clock::now();
      std::memcpy(copy.data(), gradient().data(), kValues * sizeof(float));
      benchmark::DoNotOptimize(copy.data());
      const std::chrono::duration<double> took = std::chrono::steady_clock::now() - start;
      best = std::min(best, took.count());
    }
    return best;
  }();
  return seconds;
}

void run(benchmark::State& state, const std::string& spec) {
  LossyState kept(spec, 0, 1);
  LossyBucket bucket(kept, 0, DType::f32, {{"weight", {kRows, kColumns}}});
  std::vector<float> data(kValues);
  if (lgc::wants_network(kept)) kept.set_network(network());
  double encode = 1e9, decode = 1e9, bits = 0;
  for (auto _ : state) {
    state.PauseTiming();
    data = gradient();
    state.ResumeTiming();
    const auto exchange =
        bucket.reduce({reinterpret_cast<std::uint8_t*>(data.data()), kValues * sizeof(float)}, 0);
    if (exchange->error()) return state.SkipWithError(exchange->error()->what());
    kept.end_step(true);
    const ExchangeStats& stats = exchange->stats();
    encode = std::min(encode, stats.encode_s);
    decode = std::min(decode, stats.decode_s);
    const LossyBytes& lossy = stats.lossy;
    bits = 8.0 * static_cast<double>(lossy.index + lossy.values + lossy.frames) / kValues;
  }
  state.counters["encode_per_memcpy"] = copy_seconds() / encode;
  state.counters["decode_per_memcpy"] = copy_seconds() / decode;
  state.counters["bits_a_value"] = bits;
}

/// The parameters of one block of GPT-2, about as many as DDP puts into a bucket.
std::vector<LossyTensor> transformer_block() {
  constexpr std::uint64_t kWidth = 768;
  std::vector<LossyTensor> tensors;
  for (const auto& [rows, columns] : {std::pair{1U, 3U}, {1U, 1U}, {1U, 4U}, {4U, 1U}}) {
    const std::string name = std::to_string(tensors.size());
    tensors.push_back({.name = name, .shape = {rows * kWidth, columns * kWidth}});
    tensors.push_back({.name = name + ".bias", .shape = {columns * kWidth}});
  }
  return tensors;
}

/// The shortest whole step, `end_step` included, with one thread and with two, which take turns.
void run_threads(benchmark::State& state, const std::string& spec,
                 const std::vector<LossyTensor>& tensors) {
  std::array kept{LossyState(spec, 0, 1, 1), LossyState(spec, 0, 1, 2)};
  std::array buckets{LossyBucket(kept[0], 0, DType::f32, tensors),
                     LossyBucket(kept[1], 0, DType::f32, tensors)};
  std::array best{1e9, 1e9};
  std::vector<float> data(kValues);
  for (auto _ : state) {
    for (std::size_t i = 0; i < best.size(); ++i) {
      data = gradient();
      const auto start = std::chrono::steady_clock::now();
      const auto exchange =
          buckets[i].reduce({reinterpret_cast<std::uint8_t*>(data.data()), buckets[i].bytes()}, 0);
      if (exchange->error()) return state.SkipWithError(exchange->error()->what());
      kept[i].end_step(true);
      const std::chrono::duration<double> took = std::chrono::steady_clock::now() - start;
      best[i] = std::min(best[i], took.count());
    }
  }
  state.counters["one_thread_ms"] = 1e3 * best[0];
  state.counters["speed_up"] = best[0] / best[1];
}

const bool kRegistered = [] {
  for (const std::string spec : {"qsgd", "topk", "dgc(keep=0.001,defaults=plain)", "powersgd"}) {
    const std::vector<LossyTensor> matrix{{.name = "weight", .shape = {kRows, kColumns}}};
    for (const auto& [name, tensors] :
         {std::pair{"block", transformer_block()}, {"matrix", matrix}})
      benchmark::RegisterBenchmark(("threads/" + spec + "/" + name).c_str(), run_threads, spec,
                                   tensors)
          ->Iterations(30)
          ->Unit(benchmark::kMillisecond);
  }
  for (const std::string spec : {"topk(keep=0.01,defaults=plain)",
                                 "topk(keep=0.01,values=f16,defaults=plain)",
                                 "dgc(keep=0.001,defaults=plain)",
                                 "sidco(keep=0.001,defaults=plain)",
                                 "randomk",
                                 "threshold(bound=0.1,defaults=plain)",
                                 "qsgd",
                                 "qsgd(way=two_shot)",
                                 "qgz",
                                 "terngrad",
                                 "natural",
                                 "sign",
                                 "efsign",
                                 "onebit",
                                 "cast",
                                 "cast(values=e4m3)",
                                 "gennorm",
                                 "co3",
                                 "gcomp",
                                 "thc",
                                 "thc(rotation=0)",
                                 "lhc",
                                 "powersgd",
                                 "acpsgd",
                                 "lgc(learn=0)",
                                 "lgc(learn=0,mode=server)"})
    benchmark::RegisterBenchmark(spec.c_str(), run, spec)->Unit(benchmark::kMillisecond);
  return true;
}();

}  // namespace
