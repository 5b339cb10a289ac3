// A language model whose head is complete long before the rest of its backward pass.
#pragma once

#include <atomic>
#include <cstdint>

#include <torch/torch.h>

/// The bytes that this process has passed to MPI_Isend.
inline std::atomic<std::int64_t>& posted_bytes() {
  static std::atomic<std::int64_t> bytes;
  return bytes;
}

/// An embedding, two LSTM layers and a head. A width of 64 gives 256 units and 10,240 words.
class LanguageModel : public torch::nn::Module {
 public:
  static constexpr std::int64_t kTokens = 35;  ///< A sequence has so many.

  explicit LanguageModel(std::int64_t width)
      : table_(register_module("table", torch::nn::Embedding(words(width), 4 * width))),
        lstm_(register_module(
            "lstm", torch::nn::LSTM(torch::nn::LSTMOptions(4 * width, 4 * width).num_layers(2)))),
        head_(register_module("head", torch::nn::Linear(4 * width, words(width)))) {}

  static std::int64_t words(std::int64_t width) { return 160 * width; }

  torch::Tensor forward(const torch::Tensor& tokens) {
    const torch::Tensor embedded = table_(tokens);
    embedded.register_hook([this, before = posted_bytes().load()](const torch::Tensor& /*unused*/) {
      posted_in_time_ = posted_bytes() - before;
    });
    return head_(std::get<0>(lstm_(embedded))).flatten(0, 1);
  }

  /// Returns the bytes that were posted before the last recurrent pass ended, over the head's.
  double posted_share() const {
    return static_cast<double>(posted_in_time_) /
           static_cast<double>(head_->weight.nbytes() + head_->bias.nbytes());
  }

 private:
  torch::nn::Embedding table_;
  torch::nn::LSTM lstm_;
  torch::nn::Linear head_;
  std::int64_t posted_in_time_ = 0;
};
