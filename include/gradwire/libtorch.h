// Data-parallel training of a LibTorch model over MPI:
//
//   gradwire::mpi::DataParallel parallel(*model, optimizer, MPI_COMM_WORLD, "hhuff");
//   parallel.backward(loss);  // instead of loss.backward()
//   parallel.step();          // instead of optimizer.step()
//
// This is only a header, because gradwire's libraries do not link LibTorch. A program links both
// LibTorch and the target gradwire::mpi. See docs/guide/cpp.md.
#pragma once

#include <algorithm>
#include <exception>
#include <functional>
#include <map>
#include <mutex>
#include <numeric>
#include <set>
#include <thread>
#include <typeinfo>
#include <utility>

#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/ScopeExit.h>
#include <torch/csrc/autograd/graph_task.h>
#include <torch/nn/module.h>
#include <torch/optim.h>

#include "gradwire/averager.h"

namespace gradwire::mpi {

/// Does for LibTorch what DistributedDataParallel does for PyTorch, with compression. All ranks
/// make the same calls. The optimizer and the communicator must outlive the last of them, but the
/// object itself may outlive MPI_Finalize.
class DataParallel {
 public:
  /// Gives all ranks the parameters and buffers of rank 0. Make it once the model has its final
  /// dtypes and frozen weights. All ranks throw the same Error if their models or specs differ.
  DataParallel(torch::nn::Module& model, torch::optim::Optimizer& optimizer, MPI_Comm comm,
               std::string_view spec = "lossless")
      : model_(&model),
        optimizer_(&optimizer),
        comm_(comm),
        parameters_(parameters_of(model)),
        averager_(comm, spec, describe(parameters_, model)) {
    MPI_Comm_rank(comm, &rank_);
    for (const Parameter& parameter : parameters_) broadcast(parameter.weight);
    broadcast_buffers();
    gradients_ = allocate_buffer();
    // This stays the description of any parameter that the given optimizer does not have.
    averager_.set_optimizer(OtherOptimizer{.name = "another optimizer"});
    for (std::size_t i = 0; i < parameters_.size(); ++i) {
      Parameter& parameter = parameters_[i];
      numbers_.emplace(parameter.weight.unsafeGetTensorImpl(), i);
      if (!parameter.is_trained) continue;
      parameter.hook = parameter.weight.register_hook([this, i](const torch::Tensor& gradient) {
        if (gradient.defined()) arrive(i);
      });
    }
    show_warnings();
  }

  ~DataParallel() {
    for (const Parameter& parameter : parameters_)
      if (parameter.is_trained) parameter.weight.remove_hook(parameter.hook);
  }
  DataParallel(const DataParallel&) = delete;
  DataParallel& operator=(const DataParallel&) = delete;
  DataParallel(DataParallel&&) = delete;
  DataParallel& operator=(DataParallel&&) = delete;

  /// Runs the backward pass while it exchanges the gradients. Each `.grad()` is then the mean over
  /// all ranks, including what earlier passes of either kind have accumulated. The next call reuses
  /// the memory of those means. A batch that the loop clears without `step` leaves no trace.
  ///
  /// If any rank's pass throws, or a lossy method meets a NaN, all ranks clear their gradients and
  /// throw the same Error. They can go on with the next batch, unless its kind is `transport`. A
  /// rank whose forward pass has failed joins them by passing an undefined tensor.
  void backward(const torch::Tensor& loss) {
    describe_optimizer();
    look();
    averager_.begin({gradients_.data_ptr(), averager_.bytes()});
    try {
      run_pass(loss);
    } catch (const c10::Error& error) {
      fail(error.what_without_backtrace());
    } catch (const std::exception& error) {
      fail(error.what());
    } catch (...) {
      fail("the backward pass has thrown an unknown exception");
    }
    finish({});
    deliver_means();
  }

  /// Takes the optimizer's step, with the momentum that a lossy method needs. The optimizer's own
  /// parameter groups stay unchanged. A closure must call `backward`. The optimizer gets the mean
  /// of the losses that it returns, so that a line search takes the same course on all ranks.
  torch::Tensor step(const torch::optim::Optimizer::LossClosure& closure = nullptr) {
    torch::Tensor loss;
    if (!closure) warn_of_local_gradients();
    const auto evaluate = [&] {
      if (closure) loss = mean_loss(closure);
      note_applied();
      return loss;
    };
    if (averager_.is_lossy() && is_adaptable()) {
      evaluate();
      step_adapted();
    } else if (closure) {
      loss = optimizer_->step(evaluate);
    } else {
      evaluate();
      loss = optimizer_->step();
    }
    if (averager_.needs_resync()) resync();
    show_warnings();
    return loss;
  }

  /// Skips the batch: it clears the gradients, and takes their passes back out of a lossy method.
  void discard() {
    averager_.discard();
    for (Parameter& parameter : parameters_) parameter.weight.mutable_grad() = torch::Tensor();
    passes_ = 0;
  }

  /// Tells a lossy method by what the loss is multiplied, as GradientAverager::set_loss_scale does.
  void set_loss_scale(std::optional<double> scale) { averager_.set_loss_scale(scale); }

  /// Gives all ranks the buffers of rank 0 again, such as the running statistics of batch
  /// normalization. Call it before you evaluate the model, which must still exist.
  void broadcast_buffers() {
    for (const torch::Tensor& buffer : model_->buffers()) broadcast(buffer);
  }

  /// Returns this rank's error-feedback state. Every rank saves its own, after `step`, beside the
  /// model and the optimizer.
  std::vector<std::uint8_t> save() const { return averager_.save_seen(left().gradients); }
  /// Takes what this rank has saved, as GradientAverager::load does.
  void load(std::span<const std::uint8_t> saved) {
    averager_.load(saved);
    show_warnings();
  }
  AveragerStats stats() const noexcept { return averager_.stats(); }

 private:
  struct Parameter {
    std::string name;
    torch::Tensor weight;
    bool is_trained = false;
    /// These are the weight's at the start. They describe its place in the buffer.
    c10::ScalarType dtype = torch::kFloat;
    std::vector<std::int64_t> sizes, strides;
    unsigned hook = 0;

    bool is_touched = false;  ///< A pass has reached it since the last exchange.
    bool is_sent = false;     ///< This step's gradient is in the buffer.
    torch::Tensor unused;     ///< This gradient is put back if no rank uses the parameter.
    torch::Tensor sample;     ///< These are some of its weights at the time of the last exchange.
  };

  /// A gradient that autograd is about to accumulate.
  struct Arrival {
    std::size_t parameter;
    c10::Stream stream;
  };

  // --- the model --------------------------------------------------------------------------------

  /// Tied weights appear once, under their first name.
  static std::vector<Parameter> parameters_of(const torch::nn::Module& model) {
    std::vector<Parameter> parameters;
    std::set<const void*> seen;
    for (const auto& item : model.named_parameters()) {
      const torch::Tensor& weight = item.value();
      if (!weight.defined() || !seen.insert(weight.unsafeGetTensorImpl()).second) continue;
      Parameter& parameter = parameters.emplace_back();
      parameter.name = item.key();
      parameter.weight = weight;
      parameter.is_trained = weight.requires_grad();
      parameter.dtype = weight.scalar_type();
      parameter.sizes = weight.sizes().vec();
      // Autograd gives a gradient its weight's strides, unless the weight has gaps or overlaps.
      parameter.strides = torch::empty_like(weight, torch::kMeta).strides().vec();
    }
    return parameters;
  }

  static bool has_changed(const Parameter& parameter) {
    const torch::Tensor& weight = parameter.weight;
    return weight.scalar_type() != parameter.dtype || weight.sizes() != parameter.sizes;
  }

  static DType dtype_of(c10::ScalarType type) {
    if (type == torch::kFloat) return DType::f32;
    if (type == torch::kBFloat16) return DType::bf16;
    if (type == torch::kHalf) return DType::f16;
    if (type == torch::kDouble) return DType::f64;
    return c10::isComplexType(type) ? DType::c64 : DType::u8;
  }

  static std::vector<std::uint64_t> shape_in_memory(const Parameter& parameter) {
    std::vector<std::size_t> axes(parameter.sizes.size());
    std::iota(axes.begin(), axes.end(), 0);
    if (!parameter.weight.is_contiguous())
      std::ranges::stable_sort(axes, std::greater(), [&](auto i) { return parameter.strides[i]; });
    std::vector<std::uint64_t> shape(axes.size());
    std::ranges::transform(axes, shape.begin(), [&](auto i) { return parameter.sizes[i]; });
    return shape;
  }

  /// The parameters come first. The other entries only make the ranks compare what they name.
  static std::vector<ParameterInfo> describe(const std::vector<Parameter>& parameters,
                                             const torch::nn::Module& model) {
    std::vector<ParameterInfo> infos;
    std::vector<ParameterInfo> others;
    const auto compare = [&](const std::string& label, const torch::Tensor& tensor) {
      others.push_back({
          .name = c10::str(label, " in ", tensor.scalar_type()),
          .shape = {tensor.sizes().begin(), tensor.sizes().end()},
          .dtype = dtype_of(tensor.scalar_type()),
          .is_trained = false,
      });
    };
    for (const Parameter& parameter : parameters) {
      infos.push_back({
          .name = parameter.name,
          .shape = shape_in_memory(parameter),
          .dtype = dtype_of(parameter.dtype),
          .is_trained = parameter.is_trained,
      });
      const torch::Tensor& weight = parameter.weight;
      if (!weight.is_contiguous() || !weight.is_floating_point())
        compare(c10::str(parameter.name, " with strides ", weight.strides()), weight);
    }
    for (const auto& item : model.named_buffers())
      if (item.value().defined()) compare(item.key(), item.value());
    infos.insert(infos.end(), others.begin(), others.end());
    return infos;
  }

  void broadcast(const torch::Tensor& tensor) const {
    if (!tensor.defined()) return;
    constexpr std::size_t kLargestMessage = std::size_t{1} << 30U;
    const torch::NoGradGuard no_grad;
    const torch::Tensor host = tensor.to(torch::kCPU).contiguous();
    for (std::size_t at = 0; at < host.nbytes(); at += kLargestMessage) {
      const auto count = static_cast<int>(std::min(kLargestMessage, host.nbytes() - at));
      if (MPI_Bcast(static_cast<char*>(host.data_ptr()) + at, count, MPI_BYTE, 0, comm_) != 0)
        throw Error(ErrorKind::transport, "DataParallel: MPI_Bcast failed");
    }
    if (rank_ != 0 && !host.is_same(tensor)) tensor.copy_(host);
  }

  torch::Tensor allocate_buffer() const {
    const bool is_on_gpu =
        std::ranges::any_of(parameters_, [](const Parameter& p) { return p.weight.is_cuda(); });
    return torch::empty(static_cast<std::int64_t>(averager_.bytes()),
                        torch::dtype(torch::kByte).pinned_memory(is_on_gpu));
  }

  /// Returns a parameter's part of a buffer. It keeps the buffer alive, but is no view of it,
  /// because `zero_grad` refuses views.
  torch::Tensor part_of(const torch::Tensor& buffer, std::size_t number) const {
    const Parameter& parameter = parameters_[number];
    return torch::from_blob(
        static_cast<char*>(buffer.data_ptr()) + averager_.offset(number), parameter.sizes,
        parameter.strides, [buffer](void* /*data*/) {}, torch::dtype(parameter.dtype));
  }

  void resync() {
    const torch::NoGradGuard no_grad;
    const torch::Tensor weights = allocate_buffer();
    for (std::size_t i = 0; i < parameters_.size(); ++i)
      if (parameters_[i].is_trained) part_of(weights, i).copy_(parameters_[i].weight);
    averager_.resync({weights.data_ptr(), averager_.bytes()});
    for (std::size_t i = 0; i < parameters_.size(); ++i) {
      const torch::Tensor& weight = parameters_[i].weight;
      if (weight.requires_grad()) weight.copy_(part_of(weights, i));
    }
  }

  // --- the backward pass ------------------------------------------------------------------------

  void run_pass(const torch::Tensor& loss) {
    for (const Parameter& parameter : parameters_) {
      const torch::Tensor& weight = parameter.weight;
      TORCH_CHECK(parameter.is_trained || !weight.requires_grad(), parameter.name,
                  " was frozen when DataParallel was made; make a new one");
      TORCH_CHECK(!has_changed(parameter), parameter.name,
                  " has changed its dtype or shape; make a new DataParallel");
    }
    TORCH_CHECK(loss.defined(), "the loss is undefined");
    is_in_pass_ = true;
    loss.backward();
    for (const auto& [thread, arrival] : arrivals_) send(arrival);
    for (std::size_t i = 0; i < parameters_.size(); ++i)
      if (parameters_[i].is_trained && !parameters_[i].is_sent) send(i);
  }

  /// A hook runs before autograd accumulates, and before the hooks that were registered later. So
  /// each one sends the gradient whose hook ran last on the same thread, which is complete by now.
  void arrive(std::size_t number) {
    const std::scoped_lock lock(mutex_);
    Parameter& parameter = parameters_[number];
    parameter.is_touched = true;
    if (!is_in_pass_) {
      const int pass = torch::autograd::get_current_graph_task_id();
      if (std::exchange(looked_in_, pass) != pass) look();
      return;
    }
    TORCH_CHECK(!parameter.is_sent, parameter.name,
                " has got a second gradient in one pass, as from a nested call of backward()");
    const torch::Device device = parameter.weight.device();
    const Arrival arrival{
        .parameter = number,
        .stream = c10::impl::VirtualGuardImpl(device.type()).getStream(device),
    };
    Arrival& last = arrivals_.try_emplace(std::this_thread::get_id(), arrival).first->second;
    if (last.parameter != number) send(std::exchange(last, arrival));
  }

  void send(const Arrival& arrival) {
    const c10::StreamGuard on_its_stream(arrival.stream);
    send(arrival.parameter);
  }

  void send(std::size_t number) {
    const torch::NoGradGuard no_grad;
    Parameter& parameter = parameters_[number];
    if (std::exchange(parameter.is_sent, true)) return;
    const torch::Tensor gradient = std::exchange(parameter.weight.mutable_grad(), {});
    const torch::Tensor part = part_of(gradients_, number);
    if (!gradient.defined()) {
      part.zero_();
    } else if (gradient.layout() != torch::kStrided) {
      part.copy_(gradient.to_dense());
    } else if (gradient.data_ptr() != part.data_ptr()) {
      part.copy_(gradient);
    }
    if (gradient.defined() && !parameter.is_touched) parameter.unused = gradient.clone();
    averager_.ready(number, gradient.defined() && parameter.is_touched);
  }

  /// The rank that has failed nests its own exception in the one that all ranks throw.
  void fail(std::string_view reason) {
    const std::exception_ptr cause = std::current_exception();
    try {
      finish(reason);
    } catch (const Error& error) {
      try {
        std::rethrow_exception(cause);
      } catch (...) {
        std::throw_with_nested(error);
      }
    }
  }

  void finish(std::optional<std::string_view> failure) {
    {
      const std::scoped_lock lock(mutex_);
      is_in_pass_ = false;
      arrivals_.clear();
      for (Parameter& parameter : parameters_) parameter.is_touched = parameter.is_sent = false;
    }
    try {
      averager_.finish(failure);
    } catch (...) {
      passes_ = 0;
      for (Parameter& parameter : parameters_)
        parameter.weight.mutable_grad() = parameter.unused = torch::Tensor();
      throw;
    }
  }

  void deliver_means() {
    for (std::size_t i = 0; i < parameters_.size(); ++i) {
      Parameter& parameter = parameters_[i];
      if (!parameter.is_trained) continue;
      torch::Tensor gradient = std::exchange(parameter.unused, {});
      if (averager_.is_used(i)) gradient = part_of(gradients_, i).to(parameter.weight.device());
      parameter.weight.mutable_grad() = gradient;
      if (averager_.is_awaited(i)) parameter.sample = sample_of(parameter.weight).clone();
    }
    ++passes_;
    show_warnings();
  }

  // --- what the loop does with the means --------------------------------------------------------

  /// The copies hold those of the values that the gradients do not have in host memory.
  struct Seen {
    std::vector<SeenGradient> gradients;
    std::vector<torch::Tensor> copies;
  };

  /// LibTorch's optimizers leave a weight's version unchanged, so values are compared.
  torch::Tensor sample_of(const torch::Tensor& weight) const {
    const auto share = (std::int64_t{1} << 18U) / std::ssize(parameters_);
    const std::int64_t length = std::min(weight.numel(), std::max<std::int64_t>(share, 1024));
    const torch::Tensor values = weight.detach();
    return values.is_non_overlapping_and_dense() ? values.as_strided({length}, {1})
                                                 : values.flatten().narrow(0, 0, length);
  }

  SeenGradient& see(std::size_t number, Seen& seen) const {
    const Parameter& parameter = parameters_[number];
    torch::Tensor gradient = parameter.weight.grad();
    seen.gradients.push_back({.parameter = number, .exists = gradient.defined()});
    if (!gradient.defined()) return seen.gradients.back();
    const bool is_usable = gradient.is_cpu() && gradient.layout() == torch::kStrided &&
                           gradient.scalar_type() == parameter.dtype &&
                           gradient.strides() == parameter.strides;
    if (!is_usable) {
      const torch::NoGradGuard no_grad;
      gradient = torch::empty_strided(parameter.sizes, parameter.strides, parameter.dtype)
                     .copy_(gradient.to_dense());
      seen.copies.push_back(gradient);
    }
    seen.gradients.back().values = {static_cast<const std::uint8_t*>(gradient.data_ptr()),
                                    gradient.nbytes()};
    return seen.gradients.back();
  }

  /// Returns what is left of the means that no step has taken.
  Seen left() const {
    Seen seen;
    for (std::size_t i = 0; i < parameters_.size(); ++i) {
      const Parameter& parameter = parameters_[i];
      if (!parameter.is_trained || !averager_.is_awaited(i) || has_changed(parameter)) continue;
      const torch::Tensor now = sample_of(parameter.weight).to(parameter.sample.device());
      see(i, seen).has_moved = !now.equal(parameter.sample);
    }
    return seen;
  }

  /// It must come before a backward pass changes any gradient.
  void look() { averager_.note_seen_left(left().gradients); }

  void note_applied() {
    Seen seen;
    std::map<std::size_t, torch::Tensor> norms;
    for (const std::size_t number : averager_.is_lossy() ? held() : std::vector<std::size_t>()) {
      const torch::Tensor& gradient = parameters_[number].weight.grad();
      // After a single pass, the values need not leave their device.
      if (passes_ <= 1 && gradient.defined() && !gradient.is_cpu()) {
        norms.emplace(number, gradient.detach().norm(2, {}, false, torch::kDouble));
      } else {
        see(number, seen);
      }
    }
    for (const auto& [number, norm] : norms)
      seen.gradients.push_back({.parameter = number, .norm = norm.item<double>()});
    averager_.note_seen_applied(seen.gradients);
    passes_ = 0;
  }

  // --- the optimizer ----------------------------------------------------------------------------

  /// A subclass may have a step of its own.
  bool is_adaptable() const {
    const std::type_info& type = typeid(*optimizer_);
    return type == typeid(torch::optim::SGD) || type == typeid(torch::optim::Adam) ||
           type == typeid(torch::optim::AdamW);
  }

  std::optional<std::size_t> number_of(const torch::Tensor& weight) const {
    const auto found = numbers_.find(weight.unsafeGetTensorImpl());
    if (found == numbers_.end() || !parameters_[found->second].is_trained) return std::nullopt;
    return found->second;
  }

  /// Returns the numbers of the optimizer's parameters, in its order.
  std::vector<std::size_t> held() const {
    std::vector<std::size_t> numbers;
    for (const torch::optim::OptimizerParamGroup& group : optimizer_->param_groups())
      for (const torch::Tensor& weight : group.params())
        if (const auto number = weight.defined() ? number_of(weight) : std::nullopt)
          numbers.push_back(*number);
    return numbers;
  }

  template <typename State>
  const State* state_of(const torch::Tensor& weight) const {
    const auto found = optimizer_->state().find(weight.unsafeGetTensorImpl());
    if (found == optimizer_->state().end()) return nullptr;
    return dynamic_cast<const State*>(found->second.get());
  }

  template <typename State, typename AdamOptions>
  AdamSettings adam_settings(const AdamOptions& options, const torch::Tensor& weight) const {
    const auto* state = state_of<State>(weight);
    return {
        .beta1 = std::get<0>(options.betas()),
        .beta2 = std::get<1>(options.betas()),
        .steps = state == nullptr ? 0 : state->step(),
    };
  }

  OptimizerSettings settings_of(const torch::optim::OptimizerOptions& options,
                                const torch::Tensor& weight) const {
    namespace optim = torch::optim;
    std::optional<double> momentum;
    if (const auto* sgd = dynamic_cast<const optim::SGDOptions*>(&options)) {
      momentum = sgd->momentum();
      if (is_adaptable()) {
        return SgdSettings{
            .momentum = sgd->momentum(),
            .dampening = sgd->dampening(),
            .nesterov = sgd->nesterov(),
            .has_stepped = state_of<optim::SGDParamState>(weight) != nullptr,
        };
      }
    } else if (const auto* adam = dynamic_cast<const optim::AdamOptions*>(&options)) {
      momentum = std::get<0>(adam->betas());
      if (is_adaptable()) return adam_settings<optim::AdamParamState>(*adam, weight);
    } else if (const auto* adamw = dynamic_cast<const optim::AdamWOptions*>(&options)) {
      momentum = std::get<0>(adamw->betas());
      if (is_adaptable()) return adam_settings<optim::AdamWParamState>(*adamw, weight);
    } else if (const auto* rmsprop = dynamic_cast<const optim::RMSpropOptions*>(&options)) {
      momentum = rmsprop->momentum();
    } else if (dynamic_cast<const optim::AdagradOptions*>(&options) != nullptr) {
      momentum = 0;
    }
    return OtherOptimizer{.name = c10::demangle(typeid(*optimizer_).name()), .momentum = momentum};
  }

  /// Schedulers and checkpoints may change the optimizer at any time, so this runs in every step.
  void describe_optimizer() {
    if (averager_.is_lossy()) averager_.watch(held());
    for (const torch::optim::OptimizerParamGroup& group : optimizer_->param_groups()) {
      for (const torch::Tensor& weight : group.params()) {
        if (!weight.defined()) continue;
        if (weight.requires_grad() && !numbers_.contains(weight.unsafeGetTensorImpl())) {
          warn_once(
              "the optimizer has a tensor that is no parameter of the model, so its gradient "
              "is not averaged. Register it in the module before you make DataParallel");
        } else if (const auto number = number_of(weight); number && averager_.is_lossy()) {
          averager_.set_optimizer(settings_of(group.options(), weight), number);
        }
      }
    }
  }

  torch::Tensor mean_loss(const torch::optim::Optimizer::LossClosure& closure) const {
    const torch::AutoGradMode enabled(true);
    torch::Tensor own = closure();
    if (!own.defined()) return own;
    const torch::Tensor mean = own.detach().to(torch::kCPU, torch::kDouble).contiguous().clone();
    allreduce(MPI_IN_PLACE, mean.data_ptr(), mean.numel(), MPI_DOUBLE, MPI_SUM, comm_,
              {.mean = true});
    return mean.to(own.options());
  }

  /// A mean that already is a velocity. It is set aside while SGD applies the weight decay.
  struct Velocity {
    torch::Tensor weight, mean;
    double rate;
  };

  /// LibTorch has options per group only, so each parameter gets a group for this one step.
  void step_adapted() {
    describe_optimizer();
    std::vector<Velocity> velocities;
    const auto restore_means = c10::make_scope_exit([&] {
      for (const Velocity& velocity : velocities) velocity.weight.mutable_grad() = velocity.mean;
    });
    std::vector<torch::optim::OptimizerParamGroup> groups;
    for (const torch::optim::OptimizerParamGroup& group : optimizer_->param_groups()) {
      for (const torch::Tensor& weight : group.params()) {
        auto& options = groups.emplace_back(std::vector{weight}, group.options().clone()).options();
        const auto number = weight.defined() ? number_of(weight) : std::nullopt;
        if (number && weight.grad().defined()) adapt(options, *number, velocities);
      }
    }
    for (const Velocity& velocity : velocities) {
      velocity.weight.mutable_grad() =
          torch::zeros({}, velocity.mean.options()).expand_as(velocity.mean);
    }
    optimizer_->param_groups().swap(groups);
    const auto restore_groups =
        c10::make_scope_exit([&] { optimizer_->param_groups().swap(groups); });
    optimizer_->step();
    const torch::NoGradGuard no_grad;
    for (const auto& [weight, mean, rate] : velocities) weight.data().sub_(mean, rate);
  }

  void adapt(torch::optim::OptimizerOptions& options, std::size_t number,
             std::vector<Velocity>& velocities) const {
    if (auto* sgd = dynamic_cast<torch::optim::SGDOptions*>(&options)) {
      const SgdSettings settings = averager_.sgd(number);
      if (!settings.mean_is_velocity) {
        sgd->momentum(settings.momentum).dampening(settings.dampening).nesterov(settings.nesterov);
        return;
      }
      // The weight decay keeps SGD's own settings, which do not dampen the first step.
      double weight_of_mean = 1 - settings.dampening;
      if (!settings.has_stepped && sgd->dampening() != 1) weight_of_mean /= 1 - sgd->dampening();
      const torch::Tensor& weight = parameters_[number].weight;
      velocities.push_back(
          {.weight = weight, .mean = weight.grad(), .rate = sgd->lr() * weight_of_mean});
      return;
    }
    const AdamSettings settings = averager_.adam(number);
    const std::tuple betas(settings.beta1, settings.beta2);
    if (auto* adam = dynamic_cast<torch::optim::AdamOptions*>(&options)) adam->betas(betas);
    if (auto* adamw = dynamic_cast<torch::optim::AdamWOptions*>(&options)) adamw->betas(betas);
  }

  // --- warnings ---------------------------------------------------------------------------------

  void warn_once(const std::string& text, bool on_any_rank = false) {
    if ((rank_ != 0 && !on_any_rank) || !warned_.insert(text).second) return;
    TORCH_WARN("gradwire: ", text);
  }

  /// Only this rank may know of them, so it can neither exchange them nor throw.
  void warn_of_local_gradients() {
    const auto is_local = [](const Parameter& p) {
      return p.is_touched && p.weight.grad().defined();
    };
    if (std::ranges::none_of(parameters_, is_local)) return;
    warn_once(
        "step() applies gradients that were not averaged, so the ranks' weights will differ. The "
        "last backward pass before each step must be DataParallel::backward()",
        /*on_any_rank=*/true);
  }

  void show_warnings() {
    for (const std::string& text : averager_.take_warnings()) warn_once(text);
  }

  torch::nn::Module* model_;
  torch::optim::Optimizer* optimizer_;
  MPI_Comm comm_;
  int rank_ = 0;
  std::vector<Parameter> parameters_;
  std::map<const void*, std::size_t> numbers_;  ///< These index `parameters_` by their tensors.
  torch::Tensor gradients_;                     ///< It must outlive a step of the averager.
  GradientAverager averager_;
  unsigned passes_ = 0;  ///< So many have been exchanged since the last step.
  std::set<std::string> warned_;

  /// Autograd has a thread for each device, so hooks may run at the same time.
  std::mutex mutex_;
  bool is_in_pass_ = false;
  int looked_in_ = -1;  ///< This plain backward pass has been preceded by `look`.
  std::map<std::thread::id, Arrival> arrivals_;
};

}  // namespace gradwire::mpi
