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
    std::span<float> rest = values_;
    for (const LossyPart& part : work_.tensors) {
      use(part, rest.first(count(part)));
      rest = rest.subspan(count(part));
    }
  }

  void prepare(std::size_t round) override {
    if (round > 0) return;
    const Timer timer(work_.stats.encode_s);
    for_each_part([this](const LossyPart& part, std::span<float> sent) {
      const bool is_exact = work_.is_exact(part);
      const std::span<const float> gradient = gradient_of(part);
      std::ranges::copy(is_exact ? gradient : work_.select(part, gradient), sent.begin());
      (is_exact ? work_.stats.lossy.exact : work_.stats.lossy.values) += sent.size_bytes();
    });
  }

  std::unique_ptr<Exchange> make(std::size_t round) override {
    return round == 0 ? start_exact(layout_, values_, round) : nullptr;
  }

  void finish() override {
    const Timer timer(work_.stats.decode_s);
    for_each_part([this](const LossyPart& part, std::span<float> means) {
      if (work_.is_exact(part)) {
        work_.put(means, part);
        return;
      }
      std::vector<float>& dense = work_.memory.gathered;
      dense.assign(part.n, 0.0F);
      const std::span<const std::uint32_t> indices = part.coder->chosen();
      for (std::size_t i = 0; i < means.size(); ++i) dense[indices[i]] = means[i];
      work_.put(dense, part);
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
