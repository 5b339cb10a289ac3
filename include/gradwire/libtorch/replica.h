// Copies a model's weights, buffers and optimizers between ranks, and to and from checkpoints.
#pragma once

#include <sstream>

#include "gradwire/libtorch/host_tensor.h"
#include "gradwire/libtorch/model.h"
#include "gradwire/libtorch/optimizer_state.h"
#include "gradwire/libtorch/pieces.h"

namespace gradwire::mpi::detail {

/// Its functions are collective.
class Replica {
 public:
  /// The arguments must outlive it.
  Replica(const Model& model, GradientAverager& averager, int rank)
      : model_(&model), averager_(&averager), rank_(rank) {}

  void broadcast(int root) {
    broadcast("weights and buffers", model_->weights_and_buffers(), root);
    for (torch::optim::Optimizer* optimizer : model_->optimizers()) {
      std::vector<std::uint8_t> saved;
      agree("saving the optimizer", [&] {
        if (rank_ == root) saved = save_for_others(*optimizer);
        return describe(*optimizer);
      });
      saved = averager_->broadcast_bytes("optimizer", std::move(saved), root);
      agree("loading the optimizer", [&] {
        if (rank_ != root && !saved.empty()) load_optimizer(*optimizer, saved);
        return "";
      });
    }
  }

  void broadcast_buffers() { broadcast("broadcast_buffers", model_->buffers(), 0); }

  /// Call it after an optimizer's step. Those of these weights that have turned out to differ
  /// between the ranks become rank 0's.
  void mend_weights(std::span<const std::size_t> numbers) {
    const std::vector<Parameter>& parameters = model_->parameters();
    const auto read = [&](std::size_t number, std::size_t first, std::size_t stride,
                          std::span<double> values) {
      const torch::Tensor weights = parameters[number].flat_weights();
      const torch::Tensor sample =
          weights.slice(0, static_cast<std::int64_t>(first), {}, static_cast<std::int64_t>(stride));
      torch::from_blob(values.data(), std::ssize(values), torch::kDouble)
          .copy_(sample.narrow(0, 0, std::ssize(values)));
      return dtype_of(weights.scalar_type());
    };
    NamedTensors strays;
    for (const std::size_t number : averager_->compare_weights(read, numbers))
      strays.emplace_back(parameters[number].name, parameters[number].weight);
    if (!strays.empty()) broadcast("weights that differ", strays, 0);
  }

  /// Averages the weights, under a method that lets them drift.
  void resync() {
    const torch::NoGradGuard no_grad;
    const torch::Tensor buffer = model_->allocate(averager_->bytes());
    const std::vector<Parameter>& parameters = model_->parameters();
    const auto part = [&](std::size_t i) {
      return parameters[i].part_of(buffer, averager_->offset(i));
    };
    for (std::size_t i = 0; i < parameters.size(); ++i)
      if (parameters[i].is_trained) part(i).copy_(parameters[i].weight);
    averager_->resync(bytes_of(buffer));
    for (std::size_t i = 0; i < parameters.size(); ++i)
      if (parameters[i].is_trained) parameters[i].weight.copy_(part(i));
  }

  /// The model's bytes are these pieces: the step in decimal, the description, each tensor's form
  /// and values, and each optimizer's archive.
  void save(const std::filesystem::path& folder, std::uint64_t step,
            std::span<const SeenGradient> left) {
    std::vector<std::uint8_t> model;
    agree("save_checkpoint", [&] {
      const std::string number = std::to_string(step);
      if (rank_ != 0) return "step " + number;
      const std::string description = describe_model();
      const std::vector<HostTensor> tensors = on_host(model_->weights_and_buffers());
      std::vector<Bytes> pieces{as_bytes(number), as_bytes(description)};
      std::ranges::copy(pieces_of(tensors), std::back_inserter(pieces));
      std::vector<std::vector<std::uint8_t>> optimizers;
      for (const torch::optim::Optimizer* optimizer : model_->optimizers())
        optimizers.push_back(save_optimizer(*optimizer));
      pieces.insert(pieces.end(), optimizers.begin(), optimizers.end());
      model = pack_pieces(pieces);
      return "step " + number;
    });
    averager_->save_checkpoint(folder, model, left);
  }

  std::optional<std::uint64_t> load(const std::filesystem::path& folder) {
    const std::optional<std::vector<std::uint8_t>> model = averager_->load_checkpoint(folder);
    if (!model) return std::nullopt;
    std::uint64_t step = 0;
    agree("load_checkpoint", [&] {
      const std::vector<Bytes> pieces = unpack_pieces(*model);
      TORCH_CHECK(pieces.size() >= 2, folder, " was not saved by DataParallel");
      check_same_model(folder, {pieces[1].begin(), pieces[1].end()});
      step = std::stoull(std::string(pieces[0].begin(), pieces[0].end()));
      std::size_t next = 2;
      for (const auto& [name, tensor] : model_->weights_and_buffers()) {
        HostTensor(tensor).assign(pieces.at(next), pieces.at(next + 1));
        next += 2;
      }
      for (torch::optim::Optimizer* optimizer : model_->optimizers())
        load_optimizer(*optimizer, pieces.at(next++));
      return "";
    });
    return step;
  }

 private:
  using Bytes = HostTensor::Bytes;

  /// DDP never saves an optimizer, so one of the program's own may refuse that. It can go on unless
  /// it has a state that the others would visibly miss.
  static std::vector<std::uint8_t> save_for_others(const torch::optim::Optimizer& optimizer) {
    try {
      return save_optimizer(optimizer);
    } catch (const std::exception& error) {
      if (!optimizer.state().empty()) throw;
      const auto* own = dynamic_cast<const c10::Error*>(&error);
      TORCH_WARN("gradwire: ", type_of(optimizer),
                 " is not copied to the other ranks, because saving it has failed: ",
                 own != nullptr ? own->what_without_backtrace() : error.what());
      return {};
    }
  }

  static Bytes as_bytes(const std::string& text) {
    // NOLINTNEXTLINE(*-reinterpret-cast): bytes may alias anything
    return {reinterpret_cast<const std::uint8_t*>(text.data()), text.size()};
  }

  /// It keeps LibTorch's backtrace out of the error that all ranks throw.
  void agree(std::string_view name, const std::function<std::string()>& work) {
    averager_->agree(name, [&] {
      try {
        return work();
      } catch (const c10::Error& error) {
        throw Error(ErrorKind::invalid_argument, error.what_without_backtrace());
      }
    });
  }

  /// A tensor whose form differs from the root's is received beside its own values.
  void broadcast(const std::string& name, const NamedTensors& named, int root) {
    std::vector<HostTensor> tensors;
    std::vector<std::uint8_t> plan;
    agree(name, [&] {
      tensors = on_host(named);
      std::vector<std::string> sizes;
      sizes.reserve(tensors.size());
      std::vector<Bytes> pieces;
      for (const HostTensor& tensor : tensors) {
        sizes.push_back(std::to_string(tensor.values().size()));
        pieces.insert(pieces.end(), {tensor.form(), as_bytes(sizes.back())});
      }
      plan = pack_pieces(pieces);
      std::string names;
      for (const auto& item : named) names += item.first + "\n";
      return names;
    });
    plan = averager_->broadcast_bytes(name, std::move(plan), root);
    const std::vector<Bytes> pieces = unpack_pieces(plan);
    std::vector<std::vector<std::uint8_t>> others(tensors.size());
    std::vector<FlatBuffer> parts;
    std::vector<std::uint64_t> hashes;
    for (std::size_t i = 0; i < tensors.size(); ++i) {
      const bool fits = std::ranges::equal(tensors[i].form(), pieces[2 * i]);
      const Bytes size = pieces[2 * i + 1];
      if (!fits) others[i].resize(std::stoull(std::string(size.begin(), size.end())));
      parts.emplace_back(fits ? tensors[i].values() : std::span(others[i]));
      if (rank_ != root) hashes.push_back(tensors[i].hash());
    }
    averager_->broadcast(name, parts, root);
    agree(name, [&] {
      for (std::size_t i = 0; i < hashes.size(); ++i) {
        const bool fits = std::ranges::equal(tensors[i].form(), pieces[2 * i]);
        if (!fits || tensors[i].hash() != hashes[i])
          tensors[i].assign(pieces[2 * i], parts[i].bytes());
      }
      return "";
    });
  }

  static std::string describe(const torch::optim::Optimizer& optimizer) {
    std::string text = type_of(optimizer) + " with groups of";
    for (const torch::optim::OptimizerParamGroup& group : optimizer.param_groups())
      text += c10::str(" ", group.params().size());
    return text + " tensors";
  }

  std::string describe_model() const {
    std::string text;
    for (const Parameter& parameter : model_->parameters()) {
      text += c10::str(parameter.name, " of shape ", parameter.weight.sizes(), " in ",
                       parameter.weight.scalar_type(), "\n");
    }
    for (const auto& item : model_->buffers()) text += "the buffer " + item.first + "\n";
    for (const torch::optim::Optimizer* optimizer : model_->optimizers())
      text += describe(*optimizer) + "\n";
    return text;
  }

  void check_same_model(const std::filesystem::path& folder, const std::string& saved) const {
    std::istringstream theirs(saved + "nothing more\n");
    std::istringstream ours(describe_model() + "nothing more\n");
    for (std::string their, our; std::getline(theirs, their) && std::getline(ours, our);)
      TORCH_CHECK(their == our, folder, " has ", their, ", where this program has ", our);
  }

  const Model* model_;
  GradientAverager* averager_;
  int rank_;
};

}  // namespace gradwire::mpi::detail
