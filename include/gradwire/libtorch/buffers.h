// Gives a model's buffers the values that rank 0 has sent beside the gradients.
//
// A graph may have saved a buffer for a pass that is still to come. LibTorch does not tell, but the
// tensor then has more references than usual. Such a buffer keeps its values until those are gone,
// or until all optimizers have stepped, which outdates any graph.
#pragma once

#include "gradwire/libtorch/host_tensor.h"
#include "gradwire/libtorch/model.h"

namespace gradwire::mpi::detail {

class Buffers {
 public:
  /// The arguments must outlive it.
  Buffers(const Model& model, Averager& averager) : model_(&model), averager_(&averager) {
    find_saved(model.buffers());
  }

  /// Lets the buffers ride in the running step, after its backward pass.
  void offer() {
    offered_.clear();
    const NamedTensors buffers = model_->buffers();
    is_saved_ = find_saved(buffers);
    for (const auto& [name, buffer] : buffers) offered_.emplace_back(buffer);
    std::vector<HostTensor::Bytes> pieces;
    for (const HostTensor& buffer : offered_)
      pieces.insert(pieces.end(), {buffer.form(), buffer.values()});
    if (!pieces.empty()) averager_->note_buffers(std::move(pieces));
  }

  /// Call it when that step has succeeded.
  void follow(bool retains_graph) {
    if (waiting_.empty()) to_step_ = model_->optimizers();
    waiting_.clear();
    for (std::size_t i = 0; i < offered_.size(); ++i) {
      if (!retains_graph && !is_saved_[i]) {
        assign(i, offered_[i]);
      } else if (!offered_[i].equals(averager_->buffer(2 * i), averager_->buffer(2 * i + 1))) {
        waiting_.emplace(i, offered_[i].hash());
      }
    }
    offered_.clear();
  }

  void note_stepped(std::span<torch::optim::Optimizer* const> stepped) {
    if (waiting_.empty()) return;
    for (torch::optim::Optimizer* optimizer : stepped) std::erase(to_step_, optimizer);
    const NamedTensors buffers = model_->buffers();
    const std::vector<bool> is_saved = find_saved(buffers);
    for (const auto& [i, hash] : std::exchange(waiting_, {})) {
      if (is_saved.at(i) && !to_step_.empty()) {
        waiting_.emplace(i, hash);
      } else if (const HostTensor own(buffers[i].second); own.hash() == hash) {
        assign(i, own);  // What the program has written since must stay, as it does on rank 0.
      }
    }
  }

  /// The buffers have been replaced.
  void forget() { waiting_.clear(); }

 private:
  void assign(std::size_t number, const HostTensor& buffer) const {
    buffer.assign(averager_->buffer(2 * number), averager_->buffer(2 * number + 1));
  }

  std::vector<bool> find_saved(const NamedTensors& buffers) {
    if (fewest_references_.size() != buffers.size())
      fewest_references_.assign(buffers.size(), SIZE_MAX);
    std::vector<bool> is_saved(buffers.size());
    for (std::size_t i = 0; i < buffers.size(); ++i) {
      const torch::Tensor& buffer = buffers[i].second;
      const std::size_t references =
          buffer.use_count() + (buffer.has_storage() ? buffer.storage().use_count() : 0);
      fewest_references_[i] = std::min(fewest_references_[i], references);
      is_saved[i] = references > fewest_references_[i];
    }
    return is_saved;
  }

  const Model* model_;
  Averager* averager_;
  std::vector<std::size_t> fewest_references_;
  // These are of the running step.
  std::vector<HostTensor> offered_;
  std::vector<bool> is_saved_;
  /// These buffers differ from rank 0's. Each has the hash of its own values.
  std::map<std::size_t, std::uint64_t> waiting_;
  std::vector<torch::optim::Optimizer*> to_step_;  ///< These have not stepped while buffers wait.
};

}  // namespace gradwire::mpi::detail
