// Data-parallel training of a LibTorch model over MPI:
//
//   gradwire::mpi::DataParallel parallel(*model, optimizer, MPI_COMM_WORLD);
//   parallel.backward(loss);  // instead of loss.backward()
//   parallel.step();          // instead of optimizer.step()
//
// This is only a header, because gradwire's libraries do not link LibTorch. A program links both
// LibTorch and the target gradwire::mpi. See docs/guide/cpp.md.
#pragma once

#include <exception>

#include "gradwire/libtorch/buffers.h"
#include "gradwire/libtorch/optimizers.h"
#include "gradwire/libtorch/passes.h"
#include "gradwire/libtorch/replica.h"

namespace gradwire::mpi {

/// Does for LibTorch what DistributedDataParallel does for PyTorch, with compression. After `step`,
/// all ranks have the same weights and buffers, or all throw the same Error. Between steps, a rank
/// may change its weights in its own way. A tensor that still differs after `step` soon takes rank
/// 0's values and optimizer state, with a warning. Ranks whose options differ get an
/// Error(transport) that names one.
///
/// All ranks make the same calls. The optimizers and schedulers must outlive the last of them, but
/// the object itself may outlive MPI_Finalize.
class DataParallel {
 public:
  using LossClosure = torch::optim::Optimizer::LossClosure;
  /// Objects that share a checkpoint, as in `{{"critic", &critic}, {"generator", &generator}}`.
  using Named = std::vector<std::pair<std::string, DataParallel*>>;

  /// Averages the gradients of all tensors in these parts, as in `{encoder, script, scale, adam}`.
  /// It gives all ranks rank 0's weights, buffers, optimizers and schedulers. Make it once they
  /// have their final dtypes and frozen weights. All ranks throw the same Error if their parts or
  /// specs differ.
  ///
  /// With several modules, names begin with "0.", "1." and so on. Tensors outside the modules are
  /// called "tensor0", "tensor1" and so on.
  [[gnu::cold]] DataParallel(const std::vector<Part>& parts, MPI_Comm comm,
                             std::string_view spec = "auto")
      : model_(parts),
        averager_(comm, spec, model_.describe()),
        replica_(model_, averager_),
        buffers_(model_, averager_),
        optimizers_(model_, averager_),
        means_(model_, averager_),
        passes_(model_, averager_, means_) {
    for (const Part& part : parts)
      if (part.rank_state) averager_.add_rank_state(*part.rank_state);
    replica_.broadcast(0);
    show_warnings();
  }

  DataParallel(torch::nn::Module& model, torch::optim::Optimizer& optimizer, MPI_Comm comm,
               std::string_view spec = "auto")
      : DataParallel({model, optimizer}, comm, spec) {}

  ~DataParallel() = default;
  DataParallel(const DataParallel&) = delete;
  DataParallel& operator=(const DataParallel&) = delete;
  DataParallel(DataParallel&&) = delete;
  DataParallel& operator=(DataParallel&&) = delete;

  /// Runs the backward pass while it exchanges the gradients. Each `.grad()` is then the mean over
  /// all ranks, including what earlier passes of either kind have accumulated, and the buffers are
  /// those of rank 0, except that one which a graph still needs waits for `step`. A batch that the
  /// loop clears without `step` leaves no trace, unless no optimizer holds the weight.
  ///
  /// If any rank's pass throws, or a lossy method meets a NaN, all ranks clear their gradients and
  /// throw the same Error. They can go on with the next batch, unless its kind is `transport`. A
  /// rank whose forward pass has failed joins them by passing an undefined tensor.
  void backward(const torch::Tensor& loss, const BackwardOptions& options = {}) {
    exchange(options, [&] {
      TORCH_CHECK(loss.defined() || options.samples == std::uint64_t{0}, "the loss is undefined");
      passes_.run(loss, options);
    });
  }

  /// Steps all optimizers, with the momentum that a lossy method needs. Their own parameter groups
  /// stay unchanged. It first averages the gradients of plain passes and those that the program has
  /// written, and then throws as `backward` does. A mean that is edited in place, as in clipping,
  /// must be edited alike on all ranks.
  ///
  /// With a closure, the optimizer gets the mean of the losses that it returns, so that a line
  /// search takes the same course on all ranks. Several optimizers share one call of it.
  torch::Tensor step(const LossClosure& closure = nullptr) {
    return step_some(model_.optimizers(), closure);
  }

  /// Steps one of the optimizers.
  torch::Tensor step(torch::optim::Optimizer& optimizer, const LossClosure& closure = nullptr) {
    const auto found = std::ranges::find(model_.optimizers(), &optimizer);
    if (found == model_.optimizers().end())
      throw Error(ErrorKind::invalid_argument, "step: DataParallel was not given this optimizer");
    return step_some({found, 1}, closure);
  }

  /// Skips the batch: it clears the gradients, and takes their passes back out of a lossy method.
  void discard() {
    averager_.discard();
    passes_.clear_gradients();
    means_.forget();
    optimizers_.forget_steps();
  }

  /// Tells a lossy method by what the loss is multiplied, as GradientAverager::set_loss_scale does.
  void set_loss_scale(std::optional<double> scale) { averager_.set_loss_scale(scale); }

  /// Returns the mean of the ranks' values, weighted by their samples, such as a scheduler's
  /// metric.
  double mean(double value, std::uint64_t samples = 1) { return averager_.mean(value, samples); }

  /// Every rank calls this when its data has ended, and waits in it for the others. If any has
  /// missed a step, all then have the weights, buffers, optimizers and schedulers of one that has
  /// not, and no gradients.
  void join() { join_all({this}); }

  /// The same for all objects that the loop uses in turn, as in `join_all({&critic, &generator})`.
  static void join_all(const std::vector<DataParallel*>& objects) {
    std::vector<Joiner> joiners;
    for (DataParallel* object : objects) {
      if (object == nullptr) throw Error(ErrorKind::invalid_argument, "join_all: a null pointer");
      object->optimizers_.describe();
      object->means_.look();
      joiners.push_back(
          {.averager = &object->averager_, .gradients = object->passes_.vacant_buffer()});
    }
    const std::vector<std::optional<int>> roots = mpi::join_all(joiners);
    for (std::size_t k = 0; k < objects.size(); ++k) objects[k]->end_join(roots[k]);
  }

  /// Gives all ranks the buffers of rank 0 between steps, and follows any that were registered
  /// since the start. The modules must still exist.
  void broadcast_buffers() {
    model_.find_buffers();
    buffers_.forget();
    replica_.broadcast_buffers();
  }

  /// Saves all parts, the residuals, each rank's random generators and the loop's `step`. The
  /// folder's previous checkpoint stays valid until this one is complete; if it is another
  /// object's, this throws. All ranks must share the folder only under a lossy spec.
  void save_checkpoint(const std::filesystem::path& folder, std::uint64_t step = 0) {
    save_checkpoint(folder, {{"", this}}, step);
  }

  /// The same for several objects, which are replaced together.
  [[gnu::cold]] static void save_checkpoint(const std::filesystem::path& folder, const Named& named,
                                            std::uint64_t step = 0) {
    std::vector<detail::RunObject> objects = run_objects(named);
    std::vector<detail::Means::Seen> left;
    left.reserve(named.size());
    for (std::size_t k = 0; k < named.size(); ++k)
      objects[k].left = left.emplace_back(named[k].second->means_.left()).gradients;
    detail::Averager::save_objects(folder, objects, step);
  }

  /// Resumes from such a folder on any number of ranks and under any spec, and returns its `step`.
  /// It takes the parts that this object has, by name. If a weight is missing or has another shape,
  /// or an optimizer is of another kind, it throws and changes nothing. It returns nothing if the
  /// folder is missing or has no checkpoint, and throws if a save could not use it either.
  std::optional<std::uint64_t> load_checkpoint(const std::filesystem::path& folder) {
    return load_checkpoint(folder, {{"", this}});
  }

  /// The same for all or some of the objects that were saved together.
  [[gnu::cold]] static std::optional<std::uint64_t> load_checkpoint(
      const std::filesystem::path& folder, const Named& named) {
    const auto step = detail::Averager::load_objects(folder, run_objects(named));
    for (const auto& [name, object] : named) {
      if (step) object->restart();
      object->show_warnings();
    }
    return step;
  }

  /// Returns only this rank's error-feedback state, for a program with checkpoints of its own.
  /// Every rank saves its own, after `step`.
  std::vector<std::uint8_t> save() const { return averager_.save_seen(means_.left().gradients); }
  /// Takes what this rank has saved, as GradientAverager::load does.
  void load(std::span<const std::uint8_t> saved) {
    averager_.load(saved);
    optimizers_.forget_steps();
    passes_.renew_hooks();
    show_warnings();
  }

  AveragerStats stats() const noexcept { return averager_.stats(); }

 private:
  using Chosen = std::span<torch::optim::Optimizer* const>;

  static std::vector<detail::RunObject> run_objects(const Named& named) {
    std::vector<detail::RunObject> objects;
    for (const auto& [name, object] : named) {
      if (object == nullptr) throw Error(ErrorKind::invalid_argument, name + ": a null pointer");
      objects.push_back(
          {.name = name, .averager = &object->averager_, .contents = &object->replica_});
    }
    return objects;
  }

  void end_join(std::optional<int> root) {
    if (root) {
      replica_.broadcast(*root);
      restart();
    }
    steps_ = 0;
    show_warnings();
  }

  /// The model has been replaced, so nothing is left of the last steps.
  void restart() {
    passes_.clear_gradients();
    passes_.renew_hooks();
    buffers_.forget();
    means_.forget();
    optimizers_.forget_steps();
    served_.clear();
    has_exchanged_ = false;
  }

  void prepare() {
    std::vector<SharedOption> options = optimizers_.options();
    // Otherwise an exchange in one rank's `step` would pair with the others' next `backward`.
    options.insert(options.begin(),
                   {.name = "the number of calls of step", .value = static_cast<double>(steps_)});
    averager_.set_options(std::move(options));
    optimizers_.describe();
    means_.look();
    model_.check_unchanged();
    optimizers_.check_no_own_step(means_);
    passes_.renew_hooks();
  }

  /// Takes a step of the averager, in which `hand_over` gives it the gradients.
  void exchange(const BackwardOptions& options, const std::function<void()>& hand_over) {
    std::exception_ptr cause;
    std::optional<std::string> failure;
    const auto attempt = [&](const std::function<void()>& work) {
      try {
        if (!failure) work();
      } catch (const c10::Error& error) {
        failure = error.what_without_backtrace();
        cause = std::current_exception();
      } catch (const std::exception& error) {
        failure = error.what();
        cause = std::current_exception();
      } catch (...) {
        failure = "the backward pass has thrown an unknown exception";
        cause = std::current_exception();
      }
    };
    attempt([&] { prepare(); });
    averager_.begin(passes_.buffer_for_step(), options.samples);
    attempt(hand_over);
    attempt([&] { buffers_.offer(); });
    try {
      averager_.finish(failure);
    } catch (const Error& error) {
      passes_.clear_gradients();
      if (!cause) throw;
      try {  // The rank that has failed nests its own exception in the one that all ranks throw.
        std::rethrow_exception(cause);
      } catch (...) {
        std::throw_with_nested(error);
      }
    }
    passes_.deliver();
    buffers_.follow(options.retain_graph);
    samples_ = options.samples.value_or(1);
    has_exchanged_ = true;
    served_.clear();
    show_warnings();
  }

  void average_gradients() {
    const BackwardOptions options;
    exchange(options, [&] { passes_.run(torch::Tensor(), options); });
  }

  /// Only a loop that writes gradients after `backward` pays for a further message.
  bool needs_exchange(Chosen chosen, std::span<const std::size_t> held) {
    passes_.renew_hooks();
    const auto is_served = [&](const auto* optimizer) { return served_.contains(optimizer); };
    if (!has_exchanged_ || std::ranges::any_of(chosen, is_served) || passes_.has_local_gradients())
      return true;
    if (averager_.may_have_drifted()) return false;  // Edits of unequal means are unequal too.
    const std::optional<std::uint64_t> hash = means_.hash_written(held);
    if (!hash) return false;
    const auto own = static_cast<double>(*hash >> 32U);  // The ranks' sum of these is exact.
    return averager_.mean(own) != own;
  }

  torch::Tensor mean_loss(const torch::Tensor& own) {
    if (!own.defined()) return own;
    const torch::Tensor all = own.detach().to(torch::kCPU, torch::kDouble).contiguous().clone();
    averager_.mean({all.data_ptr<double>(), static_cast<std::size_t>(all.numel())}, samples_);
    return all.to(own.options());
  }

  torch::Tensor step_some(Chosen chosen, const LossClosure& closure) {
    const std::vector<std::size_t> held = model_.held_by(chosen);
    const auto evaluate = [&] {
      torch::Tensor loss;
      if (closure) {
        const torch::AutoGradMode enabled(true);
        loss = closure();
      }
      if (needs_exchange(chosen, held)) average_gradients();
      served_.insert(chosen.begin(), chosen.end());
      means_.note_applied(held);
      return mean_loss(loss);
    };
    torch::Tensor loss;
    if (closure && chosen.size() == 1 && !optimizers_.adapts(*chosen.front())) {
      loss = chosen.front()->step(evaluate);
    } else {
      loss = evaluate();
      optimizers_.describe();
      for (torch::optim::Optimizer* optimizer : chosen)
        optimizers_.adapts(*optimizer) ? optimizers_.step_adapted(*optimizer)
                                       : void(optimizer->step());
    }
    ++steps_;
    means_.note_stepped(held);
    optimizers_.forget_steps();
    buffers_.note_stepped(chosen);
    if (averager_.needs_resync()) replica_.resync();
    replica_.mend_weights(model_.settled_by(chosen));
    show_warnings();
    return loss;
  }

  void show_warnings() {
    for (const std::string& text : averager_.take_warnings()) TORCH_WARN("gradwire: ", text);
  }

  detail::Model model_;
  detail::Averager averager_;
  detail::Replica replica_;
  detail::Buffers buffers_;
  detail::Optimizers optimizers_;
  detail::Means means_;
  detail::Passes passes_;

  std::uint64_t steps_ = 0;
  std::uint64_t samples_ = 1;  ///< These are this rank's in the last exchange.
  bool has_exchanged_ = false;
  /// These optimizers have had the means of the last exchange.
  std::set<const torch::optim::Optimizer*> served_;
};

}  // namespace gradwire::mpi
