// Gives Copies a model's weights, buffers and optimizers.
#pragma once

#include "gradwire/libtorch/copies.h"
#include "gradwire/libtorch/host_tensor.h"
#include "gradwire/libtorch/model.h"
#include "gradwire/libtorch/optimizer_state.h"

namespace gradwire::mpi::detail {

class Replica final : public Copies {
 public:
  /// The arguments must outlive it.
  Replica(const Model& model, Averager& averager)
      : Copies(averager), model_(&model), averager_(&averager) {}

  /// Collective. Averages the weights, under a method that lets them drift.
  [[gnu::cold]] void resync() {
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

 private:
  [[gnu::cold]] std::vector<Tensor> on_host(const Selection& selection) override {
    std::vector<Tensor> tensors;
    const auto add = [&](const std::string& name, const torch::Tensor& tensor) {
      const auto own = std::make_shared<const HostTensor>(tensor);
      tensors.push_back({
          .name = name,
          .form = own->form(),
          .values = own->values(),
          .assign = [own](Bytes form, Bytes values) { own->assign(form, values); },
      });
    };
    const std::vector<Parameter>& parameters = model_->parameters();
    const std::size_t count = selection.weights ? selection.weights->size() : parameters.size();
    for (std::size_t k = 0; k < count; ++k) {
      const Parameter& parameter = parameters[selection.weights ? (*selection.weights)[k] : k];
      add(parameter.name, parameter.weight);
    }
    if (selection.has_buffers)
      for (const auto& [name, buffer] : model_->buffers()) add(name, buffer);
    return tensors;
  }

  DType read_weights(std::size_t number, std::size_t first, std::size_t stride,
                     std::span<double> values) override {
    const torch::Tensor weights = model_->parameters()[number].flat_weights();
    const torch::Tensor sample =
        weights.slice(0, static_cast<std::int64_t>(first), {}, static_cast<std::int64_t>(stride));
    torch::from_blob(values.data(), std::ssize(values), torch::kDouble)
        .copy_(sample.narrow(0, 0, std::ssize(values)));
    return dtype_of(weights.scalar_type());
  }

  [[gnu::cold]] std::string describe_tensors() override {
    std::string text;
    for (const Parameter& parameter : model_->parameters()) {
      text += c10::str(parameter.name, " of shape ", parameter.weight.sizes(), " in ",
                       parameter.weight.scalar_type(), "\n");
    }
    for (const auto& item : model_->buffers()) text += "the buffer " + item.first + "\n";
    return text;
  }

  [[gnu::cold]] std::vector<std::string> describe_optimizers() override {
    std::vector<std::string> texts;
    for (const torch::optim::Optimizer* optimizer : model_->optimizers()) {
      std::string& text = texts.emplace_back(type_of(*optimizer) + " with groups of");
      for (const torch::optim::OptimizerParamGroup& group : optimizer->param_groups())
        text += " " + std::to_string(group.params().size());
      text += " tensors";
    }
    return texts;
  }

  /// DDP never saves an optimizer, so one of the program's own may refuse that. It can go on unless
  /// it has a state that the others would visibly miss.
  [[gnu::cold]] std::vector<std::uint8_t> save_optimizer_at(std::size_t k, bool may_skip) override {
    const torch::optim::Optimizer& optimizer = *model_->optimizers()[k];
    try {
      return save_optimizer(optimizer);
    } catch (const std::exception& error) {
      if (!may_skip || !optimizer.state().empty()) throw;
      const auto* own = dynamic_cast<const c10::Error*>(&error);
      TORCH_WARN("gradwire: ", type_of(optimizer),
                 " is not copied to the other ranks, because saving it has failed: ",
                 own != nullptr ? own->what_without_backtrace() : error.what());
      return {};
    }
  }

  [[gnu::cold]] void load_optimizer_at(std::size_t k, Bytes saved) override {
    load_optimizer(*model_->optimizers()[k], saved);
  }

  /// It keeps LibTorch's backtrace out of the error that all ranks throw.
  std::string guard(const std::function<std::string()>& work) override {
    try {
      return work();
    } catch (const c10::Error& error) {
      throw Error(ErrorKind::invalid_argument, error.what_without_backtrace());
    }
  }

  const Model* model_;
  Averager* averager_;
};

}  // namespace gradwire::mpi::detail
