#include "exchange/lossy/shared_indices.h"

#include "exchange/lossy/rounds.h"
#include "exchange/protocol/stats.h"

namespace gradwire::exchange {
namespace {

class SharedIndexRound final : public LossyRounds {
 public:
  explicit SharedIndexRound(const LossyCall& call) : LossyRounds(call) {
    std::size_t total = 0;
    for (const LossyPart& part : call.tensors)
      total += layout_.emplace_back(count(part), !call.is_exact(part)).first;
    values_.resize(total);
    start();
  }

 private:
  std::size_t count(const LossyPart& part) const {
    return work_.is_exact(part) ? part.n : part.coder->asked(work_.step);
  }

  template <typename Use>
  void for_each_part(const Use& use) {
    std::vector<std::size_t> firsts{0};
    for (const auto& tensor : layout_) firsts.push_back(firsts.back() + tensor.first);
    work_.for_each_tensor([&](std::size_t i, const LossyWork& work) {
      use(work.tensors[i], std::span(values_).subspan(firsts[i], layout_[i].first), work);
    });
  }

  void prepare(std::size_t round) override {
    if (round > 0) return;
    const Timer timer(work_.stats.encode_s);
    for_each_part([](const LossyPart& part, std::span<float> sent, const LossyWork& work) {
      const bool is_exact = work.is_exact(part);
      const std::span<const float> gradient = work.gradient(part);
      std::ranges::copy(is_exact ? gradient : work.select(part, gradient), sent.begin());
      (is_exact ? work.stats.lossy.exact : work.stats.lossy.values) += sent.size_bytes();
    });
  }

  std::unique_ptr<Exchange> make(std::size_t round) override {
    return round == 0 ? start_exact(layout_, values_, round) : nullptr;
  }

  void finish() override {
    const Timer timer(work_.stats.decode_s);
    for_each_part([](const LossyPart& part, std::span<float> means, const LossyWork& work) {
      if (work.is_exact(part)) {
        work.put(means, part);
        return;
      }
      std::vector<float>& dense = work.memory.gathered;
      dense.assign(part.n, 0.0F);
      const std::span<const std::uint32_t> indices = part.coder->chosen();
      for (std::size_t i = 0; i < means.size(); ++i) dense[indices[i]] = means[i];
      work.put(dense, part);
    });
  }

  RoundLayout layout_;
  std::vector<float> values_;
};

}  // namespace

std::unique_ptr<Exchange> reduce_shared_indices(const LossyCall& call) {
  return std::make_unique<SharedIndexRound>(call);
}

}  // namespace gradwire::exchange
