// Similarity-guided compression. A block on which ranks agree is averaged at growing intervals, and
// in between each rank applies its local gradient. The error-feedback buffer holds the sum of those
// local gradients, so that the next average can replace them by their mean.
#include "methods/method.h"

#include <algorithm>

#include "base/fail.h"
#include "exchange/lossy/rounds.h"
#include "exchange/protocol/stats.h"
#include "lossy/quantise/scales.h"

namespace gradwire::lossy {
namespace {

constexpr std::size_t kLeastBlock = 64;  // fewer elements are often similar by chance

struct SgcOptions {
  double threshold = 0;
  std::size_t block = 1;
  unsigned max_interval = 1;
  std::uint64_t resync = 1;
};

/// Two bytes per block: its interval, and the steps that it still skips.
class BlockSchedule final : public TensorState {
 public:
  explicit BlockSchedule(std::size_t blocks) : now_(2 * blocks) {}

  bool is_due(std::size_t block) const { return now_[2 * block + 1] == 0; }
  unsigned interval(std::size_t block) const { return std::max<unsigned>(now_[2 * block], 1); }
  // One of these for each block, in order, makes the next step's schedule.
  void skip() {
    const std::size_t at = next_.size();
    next_.push_back(now_[at]);
    next_.push_back(static_cast<std::uint8_t>(now_[at + 1] - 1));
  }
  void restart(unsigned interval) {
    next_.push_back(static_cast<std::uint8_t>(interval));
    next_.push_back(static_cast<std::uint8_t>(interval - 1));
  }

  std::unique_ptr<TensorState> clone() const override {
    return std::make_unique<BlockSchedule>(*this);
  }
  bool is_pending() const noexcept override { return !next_.empty(); }
  void commit() override {
    if (next_.size() == now_.size()) now_.swap(next_);
    discard();
  }
  void discard() noexcept override { next_.clear(); }
  Bytes save() const override { return now_; }
  void load(ByteSpan bytes) override {
    if (bytes.size() != now_.size())
      fail(ErrorKind::corrupt, "sgc state: {} bytes, {} expected", bytes.size(), now_.size());
    now_.assign(bytes.begin(), bytes.end());
  }

 private:
  Bytes now_, next_;
};

class SgcRound final : public exchange::LossyRounds {
 public:
  SgcRound(const exchange::LossyCall& call, const SgcOptions& options)
      : LossyRounds(call),
        options_(options),
        // The step before the parameters are averaged delivers all corrections, and the step in
        // which they are creates none. Otherwise drift would be corrected twice.
        sends_all_((call.step.step + 2) % options.resync < 2) {
    for (const Part& part : call.tensors) {
      if (work_.is_exact(part)) values_ += part.n;
      for_each_block(part, [&](std::size_t, std::size_t n, bool is_due) {
        values_ += is_due ? n : 0;
        blocks_ += is_due ? 1 : 0;
      });
    }
    // The extra value keeps the round, which also spreads errors, from being empty.
    buffer_.resize(values_ + blocks_ + 1);
    start();
  }

 private:
  using Part = exchange::LossyPart;

  static BlockSchedule& schedule_of(const Part& part) {
    return dynamic_cast<BlockSchedule&>(*part.coder->method_state());
  }

  void for_each_block(const Part& part,
                      const std::function<void(std::size_t, std::size_t, bool)>& use) const {
    if (work_.is_exact(part)) return;
    const BlockSchedule& schedule = schedule_of(part);
    for (std::size_t first = 0; first < part.n; first += options_.block)
      use(first, std::min<std::size_t>(options_.block, part.n - first),
          sends_all_ || schedule.is_due(first / options_.block));
  }

  /// The buffer holds the values to average, then the squared norm of each block among them.
  void prepare(std::size_t round) override {
    if (round > 0) return;
    const exchange::Timer timer(work_.stats.encode_s);
    float* to = buffer_.data();
    float* energy = to + values_;
    for (const Part& part : work_.tensors) {
      if (work_.is_exact(part)) {
        to = std::ranges::copy(work_.gradient(part), to).out;
        continue;
      }
      // Not `take`: the gradient of a step that fails is never applied, so it must not be summed.
      const std::span<const float> gradient = work_.gradient(part);
      const Gradient whole = feedback::gradient_of(gradient);
      if (!part.coder->feedback().can_add(whole, work_.step.feedback)) part.coder->refuse(whole, 0);
      const std::span<const float> local = part.coder->residual();
      for_each_block(part, [&](std::size_t first, std::size_t n, bool is_due) {
        if (!is_due) return;
        for (std::size_t i = 0; i < n; ++i)
          to[i] = ratio() * local[first + i] + gradient[first + i];
        *energy++ = static_cast<float>(sum_of_squares(to, n));
        to += n;
      });
    }
  }

  float ratio() const { return work_.step.feedback.learning_rate_ratio; }
  exchange::RoundLayout layout() const { return {{buffer_.size(), false}}; }

  std::unique_ptr<Exchange> make(std::size_t round) override {
    return round == 0 ? start_exact(layout(), buffer_, round) : nullptr;
  }

  /// Compares the mean inner product of two ranks' sums with their mean squared norm.
  bool is_similar(std::span<const float> mean, double energy) const {
    const double world = work_.world;
    const double products = world * sum_of_squares(mean.data(), mean.size()) - energy;
    return work_.world > 1 && mean.size() >= kLeastBlock && energy > 0 && options_.threshold < 1 &&
           products > options_.threshold * (world - 1) * energy;
  }

  void finish() override {
    const exchange::Timer timer(work_.stats.decode_s);
    work_.buckets.erase(layout());  // the next step's differs
    std::vector<float> decrease;
    LossyBytes& counted = work_.stats.lossy;
    float* from = buffer_.data();
    const float* energy = from + values_;
    for (const Part& part : work_.tensors) {
      if (work_.is_exact(part)) {
        store_mean({from, part.n}, part);
        from += part.n;
        counted.exact += part.n * sizeof(float);
        continue;
      }
      const std::span<const float> gradient = work_.gradient(part);
      const std::span<const float> local = part.coder->residual();
      BlockSchedule& schedule = schedule_of(part);
      for_each_block(part, [&](std::size_t first, std::size_t n, bool is_due) {
        if (!is_due) {
          decrease.resize(n);
          for (std::size_t i = 0; i < n; ++i)
            decrease[i] = (1 - ratio()) * local[first + i] - gradient[first + i];
          part.coder->note_sent(first, decrease);
          schedule.skip();
          return;
        }
        part.coder->note_sent(first, local.subspan(first, n));
        const std::span<float> mean(std::exchange(from, from + n), n);
        const unsigned longer = 2 * schedule.interval(first / options_.block);
        schedule.restart(is_similar(mean, *energy++) ? std::min(longer, options_.max_interval) : 1);
        for (std::size_t i = 0; i < n; ++i)
          mean[i] -= (ratio() * local[first + i] + gradient[first + i]) - gradient[first + i];
        store_mean(mean, range_of(part, first, n));
        counted.selected += n;
      });
      counted.elements += part.n;
    }
    counted.asked = counted.selected;
    counted.values = counted.selected * sizeof(float);
  }

  SgcOptions options_;
  bool sends_all_;
  std::size_t values_ = 0, blocks_ = 0;
  std::vector<float> buffer_;
};

class SgcMethod final : public LossyMethod {
 public:
  SgcMethod(Pipeline pipeline, const SgcOptions& options)
      : LossyMethod(std::move(pipeline)), options_(options) {}

  bool spans_model() const override { return true; }
  std::uint64_t resync_interval() const override { return options_.resync; }
  exchange::ExchangeFactory plan(const exchange::LossyLayout& /*layout*/) override {
    return [this](const exchange::LossyCall& call) {
      return std::make_unique<SgcRound>(call, options_);
    };
  }
  std::unique_ptr<TensorState> make_state(const LossyTensor& tensor) const override {
    std::size_t n = 1;
    for (const std::uint64_t dim : tensor.shape) n *= dim;
    return std::make_unique<BlockSchedule>((n + options_.block - 1) / options_.block);
  }

 private:
  SgcOptions options_;
};

}  // namespace

MethodPtr make_sgc(Spec& spec) {
  spec.describe("Blocks on which the ranks' gradients agree are averaged less often",
                "replicas differ between averages", "reconstruction of Liu et al. 2024");
  spec.mark_experimental();
  SgcOptions options;
  options.threshold = spec.number("threshold", "0.5", -1, 1,
                                  "similarity above which to skip; 0: independent, 1: identical");
  options.block =
      spec.integer("block", "4096", kLeastBlock, 1U << 24U, "elements that are judged together");
  options.max_interval =
      spec.integer("max_interval", "8", 1, 255, "most steps between averages of a block");
  options.resync =
      spec.integer("resync", "100", 3, 1U << 30U, "steps between averages of the parameters");
  Pipeline pipeline;
  pipeline.feedback.kind = feedback::FeedbackKind::error;
  read_exemptions(spec, pipeline);
  return std::make_unique<SgcMethod>(pipeline, options);
}

}  // namespace gradwire::lossy
