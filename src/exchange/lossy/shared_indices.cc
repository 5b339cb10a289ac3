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
    indices_.resize(call.tensors.size());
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
      use(i, std::span(values_).subspan(firsts[i], layout_[i].first), work);
    });
  }

  void prepare(std::size_t round) override {
    if (round > 0) return;
    const Timer timer(work_.stats.encode_s);
    for_each_part([this](std::size_t i, std::span<float> sent, const LossyWork& work) {
      const LossyPart& part = work.tensors[i];
      const bool is_exact = work.is_exact(part);
      std::ranges::copy(is_exact ? work.gradient(part) : work.select(part), sent.begin());
      if (!is_exact) indices_[i] = work.memory.selected.indices;
      (is_exact ? work.stats.lossy.exact : work.stats.lossy.values) += sent.size_bytes();
    });
  }

  std::unique_ptr<Exchange> make(std::size_t round) override {
    return round == 0 ? start_exact(layout_, values_, round) : nullptr;
  }

  void finish() override {
    const Timer timer(work_.stats.decode_s);
    for_each_part([this](std::size_t i, std::span<float> means, const LossyWork& work) {
      const LossyPart& part = work.tensors[i];
      if (work.is_exact(part)) {
        store_mean(means, part);
        return;
      }
      part.buffer->put({
          .all = false,
          .indices = std::move(indices_[i]),
          .values = {means.begin(), means.end()},
      });
    });
  }

  RoundLayout layout_;
  std::vector<float> values_;
  std::vector<lossy::Indices> indices_;  ///< by tensor
};

}  // namespace

std::unique_ptr<Exchange> reduce_shared_indices(const LossyCall& call) {
  return std::make_unique<SharedIndexRound>(call);
}

}  // namespace gradwire::exchange
