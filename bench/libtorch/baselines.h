// Data-parallel training with plain MPI, as a user of LibTorch would write it.
#pragma once

#include <cstdint>
#include <deque>
#include <latch>
#include <mpi.h>
#include <thread>
#include <vector>

#include <torch/torch.h>

/// Holds all f32 gradients of a model in one buffer.
class FlatGradients {
 public:
  explicit FlatGradients(const torch::nn::Module& model) : weights_(model.parameters()) {
    for (const torch::Tensor& weight : weights_)
      offsets_.push_back(offsets_.back() + weight.numel());
    buffer_ = torch::empty(offsets_.back());
  }

  const std::vector<torch::Tensor>& weights() const { return weights_; }

  void put(std::size_t parameter, const torch::Tensor& gradient) {
    range(parameter, parameter + 1).copy_(gradient.reshape(-1));
  }

  /// Averages the gradients of the parameters from `first` up to `end`.
  void average(std::size_t first, std::size_t end) {
    const torch::Tensor values = range(first, end);
    const auto count = static_cast<int>(values.numel());
    MPI_Allreduce(MPI_IN_PLACE, values.data_ptr(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
    int world = 0;
    MPI_Comm_size(MPI_COMM_WORLD, &world);
    values.div_(world);
  }

  /// Makes the buffer's parts the weights' gradients, without a copy.
  void deliver() {
    for (std::size_t i = 0; i < weights_.size(); ++i)
      weights_[i].mutable_grad() = range(i, i + 1).view(weights_[i].sizes()).detach();
  }

 private:
  torch::Tensor range(std::size_t first, std::size_t end) const {
    return buffer_.slice(0, offsets_[first], offsets_[end]);
  }

  std::vector<torch::Tensor> weights_;
  std::vector<std::int64_t> offsets_{0};
  torch::Tensor buffer_;
};

/// Calls MPI_Allreduce once, after the backward pass.
class OneBuffer {
 public:
  explicit OneBuffer(const torch::nn::Module& model) : gradients_(model) {}

  void backward(const torch::Tensor& loss) {
    loss.backward();
    const std::vector<torch::Tensor>& weights = gradients_.weights();
    for (std::size_t i = 0; i < weights.size(); ++i) gradients_.put(i, weights[i].grad());
    gradients_.average(0, weights.size());
    gradients_.deliver();
  }

 private:
  FlatGradients gradients_;
};

/// A thread calls MPI_Allreduce for each bucket as soon as the backward pass has filled it. The
/// buckets have the default sizes of PyTorch's DDP. The model must not be used after this object.
class BucketsInThread {
 public:
  explicit BucketsInThread(const torch::nn::Module& model) : gradients_(model) {
    const std::vector<torch::Tensor>& weights = gradients_.weights();
    std::size_t bytes = 0;
    for (std::size_t i = 0; i < weights.size(); ++i) {
      const std::size_t bucket = starts_.size() - 1;
      weights[i].register_hook([this, i, bucket](const torch::Tensor& gradient) {
        gradients_.put(i, gradient);
        missing_[bucket].count_down();
      });
      bytes += weights[i].nbytes();
      if (bytes < (bucket == 0 ? kFirstBytes : kBytes) && i + 1 < weights.size()) continue;
      starts_.push_back(i + 1);
      bytes = 0;
    }
  }
  ~BucketsInThread() = default;
  BucketsInThread(const BucketsInThread&) = delete;
  BucketsInThread& operator=(const BucketsInThread&) = delete;
  BucketsInThread(BucketsInThread&&) = delete;
  BucketsInThread& operator=(BucketsInThread&&) = delete;

  void backward(const torch::Tensor& loss) {
    missing_.clear();
    for (std::size_t b = 0; b + 1 < starts_.size(); ++b)
      missing_.emplace_back(static_cast<std::ptrdiff_t>(starts_[b + 1] - starts_[b]));
    std::thread exchange([this] {
      for (std::size_t b = missing_.size(); b-- > 0;) {
        missing_[b].wait();
        gradients_.average(starts_[b], starts_[b + 1]);
      }
    });
    loss.backward();
    exchange.join();
    gradients_.deliver();
  }

 private:
  static constexpr std::size_t kFirstBytes = std::size_t{1} << 20U;
  static constexpr std::size_t kBytes = std::size_t{25} << 20U;

  FlatGradients gradients_;
  std::vector<std::size_t> starts_{0};  ///< These are the buckets' first parameters, and the end.
  std::deque<std::latch> missing_;
};
