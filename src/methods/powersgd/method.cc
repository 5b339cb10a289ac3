// Means of matrices by means of their factors (PowerSGD, ACP-SGD).
// In: a bucket's memory and its tensors' coders.
// Out: an exchange; in the end the means lie in the bucket.
// Assumes: what is given by reference outlives it. Factors, and tensors that go exactly, are added
// by the exact exchange in f32, in the order of ranks: the same bits on all ranks.
#include "methods/powersgd/method.h"

#include <algorithm>
#include <cmath>

#include "base/fail.h"
#include "base/hash.h"
#include "exchange/lossy/rounds.h"
#include "exchange/protocol/stats.h"
#include "methods/powersgd/stack.h"

namespace gradwire::lossy {
namespace {

using namespace exchange;

LowRankStack& factors_of(const LossyPart& part) {
  return dynamic_cast<LowRankStack&>(*part.coder->method_state());
}

[[noreturn]] void refuse_mean(const LossyPart& part) {
  fail(ErrorKind::invalid_argument, "{}: the mean of the factors is not finite",
       part.coder->name());
}

class LowRankRounds final : public LossyRounds {
 public:
  LowRankRounds(const LossyCall& call, LowRankKind kind);

 private:
  void prepare(std::size_t round) override;
  std::unique_ptr<Exchange> make(std::size_t round) override;
  void finish() override;

  /// What a round sends, and where each tensor's share stands in it.
  void lay_out(std::size_t round);
  void fill(std::size_t round);

  unsigned rounds_;
  RoundLayout layout_;
  std::vector<float> buffer_, before_;
  std::vector<std::size_t> firsts_, firsts_before_;  ///< by tensor, in those two
};

LowRankRounds::LowRankRounds(const LossyCall& call, LowRankKind kind)
    : LossyRounds(call), rounds_(kind == LowRankKind::powersgd ? 2 : 1) {
  start();
}

void LowRankRounds::lay_out(std::size_t round) {
  layout_.clear();
  firsts_.clear();
  std::uint64_t total = 0;
  for (const LossyPart& part : work_.tensors) {
    const bool exact = work_.is_exact(part);
    firsts_.push_back(static_cast<std::size_t>(total));
    if (exact && round > 0) continue;
    const std::uint64_t n =
        exact ? part.n : factors_of(part).round_values(static_cast<unsigned>(round));
    extend_layout(layout_, n, !exact);
    total += n;
  }
  buffer_.assign(static_cast<std::size_t>(total), 0.0F);
}

/// Exact tensors go in the first round, in front of what they follow in the bucket.
void LowRankRounds::prepare(std::size_t round) {
  const Timer timer(work_.stats.encode_s);
  if (round == rounds_) return;
  before_.swap(buffer_);
  firsts_before_.swap(firsts_);
  lay_out(round);
  fill(round);
}

void LowRankRounds::fill(std::size_t round) {
  work_.for_each_tensor([&](std::size_t i, const LossyWork& work) {
    const LossyPart& part = work.tensors[i];
    float* const to = buffer_.data() + firsts_[i];
    if (round == 0) {
      if (work.is_exact(part)) {
        std::copy_n(work.gradient(part).data(), part.n, to);
      } else if (const auto values = work.take(part); !factors_of(part).begin(values, to)) {
        part.coder->refuse(feedback::gradient_of(values), 0);
      }
      return;
    }
    const float* const from = before_.data() + firsts_before_[i];
    if (work.is_exact(part)) {  // its mean has come already
      store_mean({from, static_cast<std::size_t>(part.n)}, part);
      return;
    }
    if (!factors_of(part).proceed(work.values(part), from, to)) refuse_mean(part);
  });
}

std::unique_ptr<Exchange> LowRankRounds::make(std::size_t round) {
  if (round == rounds_) return nullptr;
  if (error()) lay_out(round);  // what was filled in so far is of no use
  return start_exact(layout_, buffer_, round);
}

void LowRankRounds::finish() {
  const Timer timer(work_.stats.decode_s);
  work_.for_each_tensor([&](std::size_t i, const LossyWork& work) {
    const LossyPart& part = work.tensors[i];
    const float* const from = buffer_.data() + firsts_[i];
    if (work.is_exact(part)) {
      work.stats.lossy.exact += part.n * sizeof(float);
      if (rounds_ == 1) store_mean({from, static_cast<std::size_t>(part.n)}, part);
      return;
    }
    LowRankStack& factors = factors_of(part);
    for (unsigned round = 0; round < rounds_; ++round)
      work.stats.lossy.values += factors.round_values(round) * sizeof(float);
    if (!factors.finish(from)) refuse_mean(part);
    part.coder->note_sent(0, part.n,
                          [own = factors.own()](std::size_t first, std::span<float> block) {
                            expand_range(own, first, block);
                          });
    part.buffer->put(factors.mean(), factors.mean_squared_norm());
    work.stats.lossy.elements += part.n;
    work.stats.lossy.asked += part.n;
    work.stats.lossy.selected += part.n;
  });
}

class LowRankMethod final : public LossyMethod {
 public:
  LowRankMethod(Pipeline pipeline, const LowRankOptions& options)
      : LossyMethod(std::move(pipeline)), options_(options) {}

  bool is_exempt(std::span<const std::uint64_t> shape) const override {
    return (is_dense(shape, options_) && !is_stack(shape, options_)) ||
           LossyMethod::is_exempt(shape);
  }
  std::uint64_t factor_values(std::span<const std::uint64_t> shape) const override {
    const bool has_several = is_stack(shape, options_);
    const MatrixView view = matrix_of(shape.subspan(has_several ? 1 : 0));
    const auto rank = std::min<std::size_t>({options_.matrix_rank, view.rows, view.columns});
    const std::uint64_t both = (has_several ? shape[0] : 1) * rank * (view.rows + view.columns);
    return options_.kind == LowRankKind::powersgd ? both : both / 2;
  }
  bool works_on_slices() const override { return true; }
  ExchangeFactory plan(const LossyLayout& /*layout*/) override {
    return [this](const LossyCall& call) {
      return std::make_unique<LowRankRounds>(call, options_.kind);
    };
  }
  void adopt(TensorCoder& coder) const override {
    coder.commit();
    factors_of({.coder = &coder}).set_matrix_rank(options_.matrix_rank);
  }
  std::unique_ptr<TensorState> make_state(const LossyTensor& tensor) const override {
    LowRankOptions options = options_;
    options.seed = hash64(bytes_of(tensor.name));  // differs by parameter, not by rank
    return std::make_unique<LowRankStack>(options, tensor.name, tensor.shape);
  }
  LowRankOptions& options() noexcept { return options_; }

 private:
  LowRankOptions options_;
};

MethodPtr low_rank_method(Spec& spec, LowRankKind kind) {
  LowRankOptions options{.kind = kind};
  spec.tune(kind == LowRankKind::acpsgd ? "matrix_rank=12" : "matrix_rank=4");
  options.matrix_rank = spec.integer("matrix_rank", "4", 1, kMaxMatrixRank, "columns per factor");
  options.min_compression = spec.number<float>("min_compression", "2", 0, 1e9,
                                               "matrices with a lower ratio are sent losslessly");
  Pipeline pipeline;
  read_feedback(spec, pipeline);
  require_feedback(spec, pipeline);
  pipeline.on_delay = read_delay(spec);
  pipeline.delay = (kind == LowRankKind::acpsgd ? 96.0 : 32.0) / options.matrix_rank;  // tuned
  read_exemptions(spec, pipeline, {.has_dense_vectors = false});
  return std::make_unique<LowRankMethod>(pipeline, options);
}

}  // namespace

LowRankOptions* low_rank_options(LossyMethod& method) noexcept {
  auto* low_rank = dynamic_cast<LowRankMethod*>(&method);
  return low_rank != nullptr ? &low_rank->options() : nullptr;
}

MethodPtr make_powersgd(Spec& spec) {
  spec.describe("Low-rank approximation of each matrix, two factors per step",
                "biased, with error feedback", "Vogels et al. 2019");
  return low_rank_method(spec, LowRankKind::powersgd);
}

MethodPtr make_acpsgd(Spec& spec) {
  spec.describe("Low-rank approximation, one factor per step in alternation",
                "biased, with error feedback", "Zhang et al. 2023");
  return low_rank_method(spec, LowRankKind::acpsgd);
}

}  // namespace gradwire::lossy
