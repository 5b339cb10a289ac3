// Gives the library a model's weights, buffers, optimizers, schedulers and random generators.
#pragma once

#include <ATen/Context.h>
#include <c10/util/hash.h>

#include "gradwire/detail/copies.h"
#include "gradwire/libtorch/host_tensor.h"
#include "gradwire/libtorch/model.h"
#include "gradwire/libtorch/optimizer_options.h"

namespace gradwire::mpi::detail {

class Replica final : public Copies {
 public:
  /// The arguments must outlive it.
  [[gnu::cold]] Replica(const Model& model, Averager& averager)
      : Copies(averager), model_(&model), averager_(&averager) {
    std::vector<torch::Device> devices{torch::kCPU};
    std::size_t identity = 0;
    for (const Parameter& parameter : model.parameters()) {
      identity = c10::hash_combine(identity, c10::get_hash(parameter.weight.unsafeGetTensorImpl()));
      if (std::ranges::count(devices, parameter.weight.device()) == 0)
        devices.push_back(parameter.weight.device());
    }
    averager.identify_model(identity);
    // Another job may give this rank another device of the same type.
    for (std::size_t k = 0; k < devices.size(); ++k)
      averager.add_rank_state(
          generator_state(c10::str("generator", k, ":", devices[k].type()), devices[k]));
  }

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
  [[gnu::cold]] static RankState generator_state(std::string name, torch::Device device) {
    const auto save = [device] {
      at::Generator generator = at::globalContext().defaultGenerator(device);
      const std::scoped_lock lock(generator.mutex());
      const torch::Tensor state = generator.get_state();
      return std::string(static_cast<const char*>(state.data_ptr()), state.nbytes());
    };
    const auto load = [device](std::string bytes) {
      at::Generator generator = at::globalContext().defaultGenerator(device);
      const std::scoped_lock lock(generator.mutex());
      generator.set_state(torch::from_blob(bytes.data(), std::ssize(bytes), torch::kByte));
    };
    return {.name = std::move(name), .save = save, .load = load};
  }

  [[gnu::cold]] static Place place_of(std::string name, const torch::Tensor& tensor) {
    const auto open = [tensor](Purpose purpose) -> HostValues {
      const bool is_made_dense = purpose == Purpose::save && tensor.layout() == torch::kStrided;
      const auto own =
          std::make_shared<const HostTensor>(is_made_dense ? tensor.detach().contiguous() : tensor);
      const auto assign = [own, purpose](HostValues::Bytes form, HostValues::Bytes values) {
        own->assign(form, values, /*casts=*/purpose == Purpose::load);
      };
      return {.form = own->form(), .values = own->values(), .assign = assign};
    };
    return {.name = std::move(name), .open = open};
  }

  [[gnu::cold]] Inventory inventory() override {
    Inventory all;
    for (const Parameter& parameter : model_->parameters()) {
      all.weights.push_back(place_of(parameter.name, parameter.weight));
      all.weights.back().shape = parameter.weight.sizes().vec();
    }
    for (const auto& [name, weight] : model_->ties())
      all.weights.push_back({.name = name, .tied_to = model_->name_of(weight)});
    for (const auto& [name, buffer] : model_->buffers()) {
      all.buffers.push_back(place_of(name, buffer));
      // An empty one is yet to get its shape.
      if (buffer.numel() > 0) all.buffers.back().shape = buffer.sizes().vec();
    }
    for (const auto& [name, field] : model_->schedulers())
      all.schedulers.push_back(place_of(name, field));
    for (torch::optim::Optimizer* optimizer : model_->optimizers())
      all.optimizers.push_back(held_optimizer(*optimizer));
    return all;
  }

  [[gnu::cold]] HeldOptimizer held_optimizer(torch::optim::Optimizer& optimizer) const {
    HeldOptimizer held{
        .kind = type_of(optimizer),
        .is_opaque = new_state(optimizer) == nullptr,
        .save = [&optimizer](bool may_skip) { return save_or_skip(optimizer, may_skip); },
        .load = [&optimizer](HostValues::Bytes saved) { load_optimizer(optimizer, saved); },
    };
    for (torch::optim::OptimizerParamGroup& group : optimizer.param_groups()) {
      HeldGroup& own = held.groups.emplace_back();
      if (!held.is_opaque && group.has_options()) {
        visit_options(group.options(), [&](const char* name, auto& value) {
          own.options.push_back(place_of(name, tensor_over(value)));
        });
      }
      for (const torch::Tensor& weight : group.params()) {
        const auto state = [&optimizer, weight](const SavedType& saved) {
          if (saved) make_state(optimizer, weight, saved);
          return fields_of(optimizer, weight);
        };
        own.weights.push_back({.name = model_->name_of(weight), .state = state});
      }
    }
    return held;
  }

  /// It keeps the tensors that fit. New ones get the weight's strides, as in the first step.
  [[gnu::cold]] static void make_state(torch::optim::Optimizer& optimizer,
                                       const torch::Tensor& weight, const SavedType& saved) {
    auto& state = optimizer.state()[weight.unsafeGetTensorImpl()];
    if (state == nullptr) state = new_state(optimizer);
    const StateFields fields(*state);
    if (!saved(fields.tensors.front().first)) {
      // Adagrad has made its states in its constructor, and needs them.
      if (typeid(optimizer) != typeid(torch::optim::Adagrad) ||
          !fields.tensors.front().second->defined())
        optimizer.state().erase(weight.unsafeGetTensorImpl());
      return;
    }
    for (const auto& [name, tensor] : fields.tensors) {
      const std::optional<std::int64_t> type = saved(name);
      const std::int64_t number = type.value_or(kTypeOfWeight);
      const auto dtype =
          number == kTypeOfWeight ? weight.scalar_type() : static_cast<c10::ScalarType>(number);
      if (!type) {
        tensor->reset();
      } else if (!tensor->defined() || tensor->scalar_type() != dtype || tensor->use_count() > 1) {
        *tensor = torch::empty_like(weight.detach(), dtype);
      }
    }
  }

  [[gnu::cold]] static std::vector<Place> fields_of(const torch::optim::Optimizer& optimizer,
                                                    const torch::Tensor& weight) {
    std::vector<Place> places;
    const auto found = optimizer.state().find(weight.unsafeGetTensorImpl());
    if (found == optimizer.state().end()) return places;
    check_state(optimizer, found->second.get());
    const StateFields fields(*found->second);
    if (fields.step != nullptr) places.push_back(place_of("step", tensor_over(*fields.step)));
    for (const auto& [name, tensor] : fields.tensors)
      if (tensor->defined()) places.push_back(place_of(name, *tensor));
    return places;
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

  /// DDP never saves an optimizer, so one of the program's own may refuse that. It can go on unless
  /// it has a state that the others would visibly miss.
  [[gnu::cold]] static std::vector<std::uint8_t> save_or_skip(
      const torch::optim::Optimizer& optimizer, bool may_skip) {
    std::vector<std::uint8_t> bytes;
    try {
      bytes = save_optimizer(optimizer);
    } catch (const std::exception& error) {
      if (!may_skip || !optimizer.state().empty()) throw;
      const auto* own = dynamic_cast<const c10::Error*>(&error);
      TORCH_WARN("gradwire: ", type_of(optimizer),
                 " is not copied to the other ranks, because saving it has failed: ",
                 own != nullptr ? own->what_without_backtrace() : error.what());
      return {};
    }
    if (optimizer.state().empty() || !is_empty_archive(bytes)) return bytes;
    const char* const problem = " has a state, but saves nothing; override its save and load";
    TORCH_CHECK(may_skip, type_of(optimizer), problem);
    TORCH_WARN("gradwire: ", type_of(optimizer), problem,
               ", or it is not copied to the other ranks");
    return {};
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
