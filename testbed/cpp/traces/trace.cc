#include "traces/trace.h"

#include <algorithm>
#include <cmath>
#include <stdexcept>

#include "base/numeric/half.h"
#include "nccl/history/slot.h"

namespace gradwire::traces {
namespace {

using nccl::history::kBlockBytes;
using Type = Transfer::Type;

enum class Role : std::uint8_t {
  weights,
  reference,
  adapter,
  first_step,
  backward,
  master,
  variance,
};

std::uint64_t mix(std::uint64_t a, std::uint64_t b) {
  std::uint64_t x = a + (b + 1) * 0x9E3779B97F4A7C15;
  x = (x ^ x >> 30U) * 0xBF58476D1CE4E5B9;
  x = (x ^ x >> 27U) * 0x94D049BB133111EB;
  return x ^ x >> 31U;
}

std::uint32_t layer_blocks(const Job& job) {
  return static_cast<std::uint32_t>(job.weight_bytes / job.layers / kBlockBytes);
}
std::uint32_t adapter_blocks(const Job& job) { return 1 + layer_blocks(job) / 100; }
/// In recordings, ZeRO-3's backward pass packs so many of the weights into other messages than its
/// forward pass. They are cut at other places, and so recur as two sets of blocks.
unsigned regrouped_layers(const Job& job) { return job.kind == "zero3" ? job.layers * 5 / 8 : 0; }

class StepWriter {
 public:
  StepWriter(const Job& job, unsigned number)
      : job_(job),
        number_(number),
        model_(mix(job.seed, job.swap_interval == 0 ? 0 : number / job.swap_interval)) {
    step_.model_age = job.swap_interval == 0 ? number : number % job.swap_interval;
  }

  Step write() {
    for (unsigned i = 0; i < (is("rl") ? 1 : job_.micro_batches); ++i) {
      forward();
      if (!is("rl")) backward();
    }
    for (int i = 0; i < 5 && is_due(job_.evaluation_interval); ++i) forward();
    if (is_due(job_.checkpoint_interval) && !is("rl") && !is("ddp")) checkpoint();
    step_.idle_seconds = is("rl") ? 600 : 10;
    if (is_due(job_.pause_interval)) step_.idle_seconds = 3600;
    return step_;
  }

 private:
  bool is(std::string_view kind) const { return job_.kind == kind; }
  bool is_due(unsigned interval) const { return interval > 0 && (number_ + 1) % interval == 0; }

  double drift() const {
    const double age = step_.model_age;
    // DPO's learning rate warms up over 100 steps.
    if (is("dpo")) return 1e-6 * (age < 100 ? age * age / 200 : age - 50);
    if (is("f16")) return 1e-3 * age;
    return (is("rl") ? 1e-6 : 2e-5) * age;
  }

  Transfer& add(Role role, unsigned layer, double drift, std::uint32_t blocks) {
    const auto id = [&](Role of) { return mix(mix(model_, layer), static_cast<unsigned>(of)); };
    return step_.transfers.emplace_back(Transfer{
        .tensor = id(role),
        .origin = id(role == Role::reference ? Role::weights : role),
        .drift = drift,
        .blocks = blocks,
        .type = is("f16") ? Type::f16 : Type::bf16,
    });
  }

  void add_new(std::uint32_t blocks) {
    Transfer& transfer = add(Role::weights, 0, 0, blocks);
    transfer.tensor = transfer.origin = mix(mix(~job_.seed, number_), step_.transfers.size());
  }

  void gather(unsigned layer, Role grouping = Role::weights) {
    if (is("ddp")) return;
    // ZeRO-3 groups the weights differently once it has recorded their order.
    const Role role = is("zero3") && step_.model_age == 0 ? Role::first_step : grouping;
    add(role, layer, is("lora") ? 0 : drift(), layer_blocks(job_));
    if (is("lora")) add(Role::adapter, layer, drift(), adapter_blocks(job_));
  }

  void forward() {
    for (unsigned layer = 0; layer < job_.layers; ++layer) gather(layer);
    for (unsigned layer = 0; is("dpo") && layer < job_.layers; ++layer)
      add(Role::reference, layer, 0, layer_blocks(job_));
  }

  void backward() {
    for (unsigned layer = job_.layers; layer-- > 0;) {
      gather(layer, layer < regrouped_layers(job_) ? Role::backward : Role::weights);
      add_new(is("lora") ? adapter_blocks(job_) : layer_blocks(job_));
    }
  }

  /// It gathers the trained weights in f32 with Adam's state, of which the momentum is always new.
  void checkpoint() {
    const std::uint32_t blocks = 2 * (is("lora") ? adapter_blocks(job_) : layer_blocks(job_));
    for (unsigned layer = 0; layer < job_.layers; ++layer) {
      for (const Role role : {Role::master, Role::variance})
        add(role, layer, drift(), blocks).type = Type::f32;
      add_new(blocks);
    }
  }

  Job job_;
  unsigned number_;
  std::uint64_t model_;
  Step step_;
};

}  // namespace

std::vector<Step> make_trace(const Job& job) {
  if (std::ranges::count(kJobs, job.kind) == 0) throw std::invalid_argument("unknown kind of job");
  std::vector<Step> steps(job.steps);
  for (unsigned i = 0; i < job.steps; ++i) steps[i] = StepWriter(job, i).write();
  return steps;
}

std::uint64_t recurring_bytes(const Job& job) {
  std::uint64_t blocks = layer_blocks(job);
  if (job.kind == "dpo") blocks *= 2;
  if (job.kind == "lora") blocks += adapter_blocks(job);
  return blocks * (job.layers + regrouped_layers(job)) * kBlockBytes;
}

// Each weight moves at its own speed of up to about the learning rate, and is reflected at the ends
// of its range. The polynomial makes small values the most common, with a deviation of 0.02.
nccl::history::Fingerprint fingerprint(const Transfer& transfer, std::uint32_t block) {
  const std::uint64_t seed = mix(transfer.origin, block);
  std::array<std::uint64_t, 16> words{};
  for (std::size_t i = 0; i < words.size(); ++i) words[i] = mix(seed, i);
  const auto starts = std::bit_cast<std::array<std::uint32_t, 32>>(words);
  const auto travel = static_cast<std::uint32_t>(std::llround(transfer.drift * 2.5e8));
  std::array<float, 32> values{};
  for (std::size_t i = 0; i < values.size(); ++i) {
    const auto phase = static_cast<std::int32_t>(starts[i] + travel * (starts[i] % 256 - 128));
    const float x = std::abs(static_cast<float>(phase)) * 0x1p-30F - 1;
    values[i] = x * (0.022F + 0.022F * x * x);
  }
  nccl::history::Samples samples{};
  for (std::size_t i = 0; i < values.size(); ++i)
    samples[i] = static_cast<std::uint16_t>(std::bit_cast<std::uint32_t>(values[i]) >> 16U);
  if (transfer.type == Type::f16)
    std::ranges::transform(values, samples.begin(), [](float value) { return to_f16(value); });
  const std::uint64_t hash = mix(seed, std::bit_cast<std::uint64_t>(transfer.drift));
  return nccl::history::fingerprint_of(samples, kBlockBytes, hash);
}

// `python -m bench.nccl.traces --recordings` compares these estimates with real jobs.
double size_fraction(const Transfer& transfer, const Transfer* stored) {
  const double whole = transfer.type == Type::bf16 ? 0.68 : 0.85;
  if (stored == nullptr || stored->origin != transfer.origin) return whole;
  const double change = std::abs(transfer.drift - stored->drift);
  double delta = 0.1 * std::log2(1 + change * (transfer.type == Type::f16 ? 8e5 : 1e5));
  if (transfer.type == Type::f32 && change > 0) delta = (1 + delta) / 2;
  return std::min(whole, 0.0004 + delta);
}

}  // namespace gradwire::traces
