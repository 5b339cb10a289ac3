// Loops as users write them, under DataParallel and under a reference that averages with plain MPI.
#include <sstream>

#include "testing.h"

namespace libtorch_testing {
namespace {

using torch::Tensor;
using Tensors = std::vector<Tensor>;
using Loss = std::function<Tensor(const Tensor&)>;

// --- the reference -----------------------------------------------------------------------------

void average_gradients(const Tensors& weights) {
  for (const Tensor& weight : weights) {
    int is_used = weight.grad().defined() ? 1 : 0;
    MPI_Allreduce(MPI_IN_PLACE, &is_used, 1, MPI_INT, MPI_MAX, MPI_COMM_WORLD);
    if (is_used == 0) continue;
    if (!weight.grad().defined()) weight.mutable_grad() = torch::zeros_like(weight);
    if (weight.grad().is_sparse()) weight.mutable_grad() = weight.grad().to_dense();
    const Tensor sum = weight.grad().detach().contiguous();
    MPI_Allreduce(MPI_IN_PLACE, sum.data_ptr(), static_cast<int>(sum.numel()), MPI_FLOAT, MPI_SUM,
                  MPI_COMM_WORLD);
    weight.grad().data().copy_(sum / world());
  }
}

void take_buffers_of_rank_0(const Tensors& buffers) {
  for (const Tensor& buffer : buffers)
    MPI_Bcast(buffer.data_ptr(), static_cast<int>(buffer.nbytes()), MPI_BYTE, 0, MPI_COMM_WORLD);
}

// --- what the loops share ----------------------------------------------------------------------

Tensor vector_of(const Tensors& tensors) {
  Tensors parts{torch::zeros(1)};
  for (const Tensor& tensor : tensors) parts.push_back(tensor.detach().flatten().to(torch::kFloat));
  return torch::cat(parts);
}

Tensors copies_of(const Tensors& tensors) {
  Tensors copies;
  for (const Tensor& tensor : tensors) copies.push_back(tensor.detach().clone());
  return copies;
}

Tensors gradients_of(const Tensors& weights) {
  Tensors gradients;
  for (const Tensor& weight : weights) gradients.push_back(weight.grad());
  return gradients;
}

void restore(const Tensors& tensors, const Tensors& copies) {
  for (std::size_t i = 0; i < tensors.size(); ++i) tensors[i].data().copy_(copies[i]);
}

/// Moves the weights along their gradients, by this distance.
void ascend(const Tensors& weights, double radius) {
  const Tensor norm = vector_of(gradients_of(weights)).norm() + 1e-12;
  for (const Tensor& weight : weights) weight.data().add_(radius * weight.grad() / norm);
}

Tensor miss(const Tensor& y, const Tensor& x) { return torch::mse_loss(y, x.flip(1).tanh()); }

Tensor batch_of(int seed) {
  torch::manual_seed(1000 + seed);
  return torch::randn({16, 32});
}

/// A model of two layers, to which a loop may add, and the calls that differ from the reference's.
class Training {
 public:
  /// Without a spec it runs the reference.
  Training(const char* spec, int steps) : spec_(spec), steps_(steps) {}

  /// Runs an iteration for each of this rank's batches.
  void run(const std::vector<optim::Optimizer*>& optimizers,
           const std::function<void(const Tensor&)>& iteration) {
    std::vector<gradwire::mpi::Part> parts{model};
    for (optim::Optimizer* optimizer : optimizers) parts.emplace_back(*optimizer);
    for (const Tensor& weight : model.parameters())
      if (std::ranges::none_of(trained_, [&](const Tensor& own) { return own.is_same(weight); }))
        trained_.push_back(weight);
    if (spec_ != nullptr) parallel_.emplace(parts, MPI_COMM_WORLD, spec_);
    const Tensor first = vector_of(trained_);
    const double first_loss = test_loss();
    for (number = 0; number < steps_; ++number) {
      iteration(batch_of((number * world()) + rank()));
      if (!parallel_) take_buffers_of_rank_0(model.buffers());
    }
    update = vector_of(trained_) - first;
    buffers = vector_of(model.buffers());
    progress = 1 - (test_loss() / first_loss);
  }

  /// The same for one optimizer, which clears the gradients before and steps afterwards.
  void run_passes(optim::Optimizer& optimizer, const std::function<void(const Tensor&)>& passes) {
    run({&optimizer}, [&](const Tensor& x) {
      optimizer.zero_grad();
      passes(x);
      step(optimizer);
    });
  }

  void run_plainly(optim::Optimizer& optimizer) {
    run_passes(optimizer, [&](const Tensor& x) { backward(loss(x)); });
  }

  void backward(const Tensor& value, bool retains_graph = false) {
    parallel_ ? parallel_->backward(value, {.retain_graph = retains_graph})
              : value.backward({}, retains_graph);
    note_local_gradients();
  }

  /// DataParallel's `step` finds these by itself.
  void note_local_gradients() const {
    if (!parallel_) average_gradients(trained_);
  }

  void step(optim::Optimizer& optimizer, const optim::Optimizer::LossClosure& closure = nullptr) {
    parallel_ ? parallel_->step(optimizer, closure) : optimizer.step(closure);
  }

  optim::SGD sgd(const Tensors& tensors = {}) const {
    return optim::SGD(tensors.empty() ? model.parameters() : tensors,
                      optim::SGDOptions(0.2).momentum(0.9));
  }
  optim::Adam adam() const {
    return optim::Adam(model.parameters(), optim::AdamOptions(0.01).eps(1e-3));
  }
  Tensors weights() const { return model.parameters(); }
  Tensor hidden(const Tensor& x) { return body(x).tanh(); }

  // NOLINTBEGIN(*-non-private-member-variables-in-classes): the loops read like a program's own
  nn::Module model;
  nn::Linear body = (torch::manual_seed(0), model.register_module("body", nn::Linear(32, 64)));
  nn::Linear head = model.register_module("head", nn::Linear(64, 32));
  Loss loss = [this](const Tensor& x) { return miss(head(hidden(x)), x); };
  int number = 0;  ///< It counts the iterations.

  // These are the results.
  Tensor update, buffers;
  double progress = 0;  ///< The loss on other data has fallen by this share.
                        // NOLINTEND(*-non-private-member-variables-in-classes)

 private:
  double test_loss() const {
    const torch::NoGradGuard no_grad;
    const Tensors saved = copies_of(model.buffers());
    const auto value = loss(torch::cat({batch_of(-1), batch_of(-2)})).item<double>();
    restore(model.buffers(), saved);
    return value;
  }

  const char* spec_;
  int steps_;
  Tensors trained_;
  std::optional<DataParallel> parallel_;
};

// --- loops that keep gradients -----------------------------------------------------------------

Tensor task_loss(Training& t, const Tensor& x, std::size_t task) {
  return (t.head(t.hidden(x)) - x.flip(1).tanh()).square().chunk(2, 1)[task].mean() / 2;
}

template <bool kKeepsViews>
void two_objectives(Training& t) {
  auto sgd = t.sgd();
  t.run_passes(sgd, [&](const Tensor& x) {
    t.backward(task_loss(t, x, 0));
    Tensors kept = gradients_of(t.weights());
    for (Tensor& gradient : kept) gradient = kKeepsViews ? gradient.detach().flatten() : gradient;
    sgd.zero_grad();
    t.backward(task_loss(t, x, 1));
    for (std::size_t i = 0; i < kept.size(); ++i) {
      const Tensor weight = t.weights()[i];
      weight.mutable_grad() = weight.grad() + kept[i].view_as(weight);
    }
  });
}

void gradient_surgery(Training& t) {
  auto sgd = t.sgd();
  t.run_passes(sgd, [&](const Tensor& x) {
    std::vector<Tensors> tasks;
    for (const std::size_t task : {0U, 1U}) {
      sgd.zero_grad();
      t.backward(task_loss(t, x, task));
      tasks.push_back(gradients_of(t.weights()));
    }
    const Tensor other = vector_of(tasks[1]);
    const Tensor conflict = vector_of(tasks[0]).dot(other).clamp_max(0) / other.dot(other);
    for (std::size_t i = 0; i < tasks[0].size(); ++i)
      t.weights()[i].mutable_grad() = tasks[0][i] + (1 - conflict) * tasks[1][i];
  });
}

void gradient_of_the_last_step(Training& t) {
  auto sgd = t.sgd();
  Tensors last;
  t.run_passes(sgd, [&](const Tensor& x) {
    t.backward(t.loss(x));
    const Tensors before = std::exchange(last, gradients_of(t.weights()));
    for (std::size_t i = 0; i < before.size(); ++i)
      t.weights()[i].mutable_grad() = 1.25 * last[i] - 0.25 * before[i];
  });
}

void gradient_saved_by_the_next_graph(Training& t) {
  auto sgd = t.sgd();
  Tensor last = torch::zeros_like(t.head->weight);
  t.run_passes(sgd, [&](const Tensor& x) {
    const Tensor penalty = (last * t.body->weight.t()).square().sum();
    t.backward(penalty + t.loss(x));
    last = t.head->weight.grad();
  });
}

void views_of_a_flat_gradient(Training& t) {
  auto sgd = t.sgd();
  const Tensor flat = torch::zeros_like(vector_of(t.weights()));
  std::int64_t offset = 0;
  for (const Tensor& weight : t.weights()) {
    weight.mutable_grad() = flat.narrow(0, offset, weight.numel()).view_as(weight);
    offset += weight.numel();
  }
  t.run({&sgd}, [&](const Tensor& x) {
    flat.zero_();
    t.backward(t.loss(x));
    flat.clamp_(-0.05, 0.05);
    t.step(sgd);
  });
}

void handles_taken_once(Training& t) {
  auto sgd = t.sgd();
  for (const Tensor& weight : t.weights()) weight.mutable_grad() = torch::zeros_like(weight);
  const Tensors handles = gradients_of(t.weights());
  t.run({&sgd}, [&](const Tensor& x) {
    t.backward(t.loss(x));
    t.step(sgd);
    for (const Tensor& handle : handles) handle.zero_();
  });
}

// --- loops that keep graphs --------------------------------------------------------------------

/// Each forward pass draws a rank's own mask into a buffer, which the graph saves.
void add_mask(Training& t, bool saves_a_view = false) {
  const Tensor mask = t.model.register_buffer("mask", torch::ones(64));
  t.loss = [&t, mask, saves_a_view](const Tensor& x) {
    mask.copy_(1 + x.flatten().slice(0, 0, 64).sign() / 4);
    return miss(t.head(t.hidden(x) * (saves_a_view ? mask.detach().unsqueeze(0) : mask)), x);
  };
}

void add_batch_norm(Training& t) {
  t.loss = [&t, norm = t.model.register_module("norm", nn::BatchNorm1d(64))](const Tensor& x) {
    return miss(t.head(norm->forward(t.body(x)).tanh()), x);
  };
}

template <bool kRetainsBoth, bool kHasHandle>
void retained_graph(Training& t) {
  add_mask(t);
  auto sgd = t.sgd();
  Tensors handles;
  Tensor loss;
  t.run_passes(sgd, [&](const Tensor& x) {
    if (kHasHandle) handles = t.model.buffers();
    loss = t.loss(x);
    t.backward(loss / 4, /*retains_graph=*/true);
    t.backward(loss.square() * 2 + loss / 2, kRetainsBoth);
  });
}

void second_graph_with_a_saved_buffer(Training& t) {
  const Tensor gain = t.model.register_buffer("gain", torch::ones(64));
  auto sgd = t.sgd();
  t.run_passes(sgd, [&](const Tensor& x) {
    gain.copy_(1 + x.flatten().slice(0, 0, 64).sign() / 4);
    const Tensor first = miss(t.head(t.hidden(x) * gain), x);
    const Tensor second = miss(t.head(t.hidden(-x) * gain.detach().unsqueeze(0)), -x);
    t.backward(first / 2);
    t.backward(second / 2);
  });
}

/// The generator's graph has saved buffers, and outlasts the critic's steps.
template <bool kHasMask>
void gan(Training& t) {
  kHasMask ? add_mask(t, /*saves_a_view=*/true) : add_batch_norm(t);
  auto of_generator = t.sgd();
  nn::Linear critic = t.model.register_module("critic", nn::Linear(32, 32));
  auto of_critic = t.sgd(critic->parameters());
  t.run({&of_generator, &of_critic}, [&](const Tensor& x) {
    const Tensor generated = t.loss(x);
    for (int turn = 0; turn < 2; ++turn) {
      of_critic.zero_grad();
      t.backward(miss(critic(x * (1 + generated.detach())), x));
      t.step(of_critic);
    }
    of_generator.zero_grad();
    t.backward(generated + miss(critic(x * (1 + generated)), x) / 10);
    t.step(of_generator);
  });
}

void batch_norm(Training& t) {
  add_batch_norm(t);
  auto adam = t.adam();
  t.run_plainly(adam);
}

void spectral_norm(Training& t) {
  const Tensor u = t.model.register_buffer("u", torch::ones(64) / 8);
  t.loss = [&t, u](const Tensor& x) {
    const Tensor v = u.matmul(t.body->weight.detach());
    const Tensor next = t.body->weight.detach().mv(v);
    u.copy_(next / next.norm());
    return miss(t.head((t.body(x) / u.dot(t.body->weight.mv(v / v.norm()))).tanh()), x);
  };
  auto sgd = t.sgd();
  t.run_plainly(sgd);
}

void gradient_penalty(Training& t) {
  auto sgd = t.sgd();
  t.run_passes(sgd, [&](const Tensor& x) {
    const Tensor loss = t.loss(x);
    Tensor total = loss;
    for (const Tensor& slope : torch::autograd::grad({loss}, t.weights(), {}, true, true))
      total = total + slope.square().sum() / 10;
    t.backward(total);
  });
}

void truncated_recurrence(Training& t) {
  auto sgd = t.sgd();
  Tensor state = torch::zeros({16, 32});
  t.run_passes(sgd, [&](const Tensor& x) {
    state = state.detach();
    Tensor total = torch::zeros({});
    for (const Tensor& input : {x, -x, x.roll(1, 0)}) {
      state = t.head(t.hidden(input + state / 10));
      total = total + miss(state, input) / 3;
    }
    t.backward(total);
  });
}

// --- loops that move their weights -------------------------------------------------------------

template <bool kAveragesFirstPass, bool kUsesAdam>
void sharpness_aware(Training& t) {
  auto sgd = t.sgd();
  auto adam = t.adam();
  optim::Optimizer& optimizer = kUsesAdam ? static_cast<optim::Optimizer&>(adam) : sgd;
  t.run_passes(optimizer, [&](const Tensor& x) {
    kAveragesFirstPass ? t.backward(t.loss(x)) : t.loss(x).backward();
    const Tensors before = copies_of(t.weights());
    ascend(t.weights(), 0.05);
    optimizer.zero_grad();
    t.backward(t.loss(x));
    restore(t.weights(), before);
  });
}

void adversarial_weights(Training& t) {
  auto sgd = t.sgd();
  t.run_passes(sgd, [&](const Tensor& x) {
    (t.loss(x) / 2).backward();
    const Tensors before = copies_of({t.body->weight});
    ascend({t.body->weight}, 0.1);
    t.backward(t.loss(x) / 2);
    restore({t.body->weight}, before);
  });
}

void first_order_maml(Training& t) {
  auto adam = t.adam();
  optim::SGD inner(t.weights(), 0.1);
  t.run_passes(adam, [&](const Tensor& x) {
    const Tensors before = copies_of(t.weights());
    for (int turn = 0; turn < 3; ++turn) {
      t.loss(x.chunk(2)[0]).backward();
      inner.step();
      inner.zero_grad();
    }
    t.backward(t.loss(x.chunk(2)[1]));
    restore(t.weights(), before);
  });
}

void reptile(Training& t) {
  auto sgd = t.sgd();
  optim::SGD inner(t.weights(), 0.5);
  t.run_passes(sgd, [&](const Tensor& x) {
    const Tensors before = copies_of(t.weights());
    for (int turn = 0; turn < 2; ++turn) {
      inner.zero_grad();
      t.loss(x).backward();
      inner.step();
    }
    for (std::size_t i = 0; i < before.size(); ++i)
      t.weights()[i].mutable_grad() = before[i] - t.weights()[i].detach();
    restore(t.weights(), before);
    t.note_local_gradients();
  });
}

void weight_noise(Training& t) {
  auto sgd = t.sgd();
  t.run_passes(sgd, [&](const Tensor& x) {
    const Tensors before = copies_of(t.weights());
    for (const Tensor& weight : t.weights()) weight.data().add_(torch::randn_like(weight), 0.01);
    t.backward(t.loss(x));
    restore(t.weights(), before);
  });
}

/// After a bad batch, it returns to earlier weights and their momentum.
void roll_back(Training& t) {
  auto sgd = t.sgd();
  Tensors good;
  std::stringstream state;
  t.run({&sgd}, [&](const Tensor& x) {
    if (t.number % 20 == 4) {
      good = copies_of(t.weights());
      torch::save(sgd, state = {});
    }
    const bool is_bad = t.number % 20 == 6;
    sgd.zero_grad();
    t.backward(t.loss(x) * (is_bad ? 1e4 : 1));
    if (is_bad) {
      restore(t.weights(), good);
      torch::load(sgd, state);
    } else {
      t.step(sgd);
    }
  });
}

void weights_loaded_after_a_dry_run(Training& t) {
  auto sgd = t.sgd();
  const Tensors loaded = copies_of(t.weights());
  t.run_passes(sgd, [&](const Tensor& x) {
    if (t.number == 0) {
      for (const Tensor& weight : t.weights()) weight.data().mul_(100);
      t.backward(t.loss(x));
      sgd.zero_grad();
      restore(t.weights(), loaded);
    }
    t.backward(t.loss(x));
  });
}

void lookahead(Training& t) {
  auto adam = t.adam();
  const Tensors slow = copies_of(t.weights());
  t.run({&adam}, [&](const Tensor& x) {
    adam.zero_grad();
    t.backward(t.loss(x));
    t.step(adam);
    if (t.number % 5 != 4) return;
    for (std::size_t i = 0; i < slow.size(); ++i) slow[i].lerp_(t.weights()[i].detach(), 0.5);
    restore(t.weights(), slow);
  });
}

void clipped_and_pruned_weights(Training& t) {
  auto sgd = t.sgd();
  const Tensor kept = torch::rand_like(t.body->weight) > 0.2;
  t.run({&sgd}, [&](const Tensor& x) {
    sgd.zero_grad();
    t.backward(t.loss(x));
    t.body->weight.grad().mul_(kept);
    t.step(sgd);
    t.body->weight.data().mul_(kept);
    t.head->weight.data().clamp_(-0.2, 0.2);
  });
}

void update_by_hand(Training& t) {
  t.run({}, [&](const Tensor& x) {
    t.model.zero_grad();
    t.backward(t.loss(x));
    for (const Tensor& weight : t.weights()) weight.data().sub_(weight.grad());
  });
}

void optimizer_that_is_no_part(Training& t) {
  optim::SGD sgd(t.weights(), 1);
  t.run({}, [&](const Tensor& x) {
    sgd.zero_grad();
    t.backward(t.loss(x));
    sgd.step();
  });
}

void averaged_teacher(Training& t) {
  auto sgd = t.sgd();
  const Tensor teacher = t.model.register_buffer("teacher", t.body->weight.detach().clone());
  t.run({&sgd}, [&](const Tensor& x) {
    sgd.zero_grad();
    t.backward(t.loss(x) + (t.body(x) - x.mm(teacher.t())).square().mean() / 10);
    t.step(sgd);
    teacher.lerp_(t.body->weight.detach(), 0.1);
  });
}

// --- other loops -------------------------------------------------------------------------------

template <bool kAveragesEach>
void accumulation(Training& t) {
  auto sgd = t.sgd();
  t.run({&sgd}, [&](const Tensor& x) {
    const Tensor first = t.loss(x.chunk(2)[0]) / 2;
    kAveragesEach ? t.backward(first) : first.backward();
    t.backward(t.loss(x.chunk(2)[1]) / 2);
    t.step(sgd);
    sgd.zero_grad(/*set_to_none=*/t.number % 3 == 0);
  });
}

void plain_last_pass(Training& t) {
  auto adam = t.adam();
  t.run_passes(adam, [&](const Tensor& x) {
    t.loss(x).backward();
    t.note_local_gradients();
  });
}

void closure(Training& t) {
  auto sgd = t.sgd();
  t.run({&sgd}, [&](const Tensor& x) {
    t.step(sgd, [&] {
      sgd.zero_grad();
      Tensor loss = t.loss(x);
      t.backward(loss);
      return loss;
    });
  });
}

void clipping_and_a_schedule(Training& t) {
  auto sgd = t.sgd();
  optim::StepLR schedule(sgd, /*step_size=*/4, /*gamma=*/0.95);
  t.run({&sgd}, [&](const Tensor& x) {
    t.backward(t.loss(x));
    nn::utils::clip_grad_norm_(t.weights(), 0.4);
    t.step(sgd);
    schedule.step();
    t.model.zero_grad();
  });
}

void skipped_batches(Training& t) {
  auto sgd = t.sgd();
  t.run({&sgd}, [&](const Tensor& x) {
    sgd.zero_grad();
    t.backward(t.loss(x) * (t.number % 7 == 3 ? -50 : 1));
    if (t.number % 7 != 3) t.step(sgd);
  });
}

void adversarial_inputs(Training& t) {
  auto sgd = t.sgd();
  t.run_passes(sgd, [&](const Tensor& x) {
    const Tensor input = x.clone().requires_grad_();
    t.loss(input).backward();
    sgd.zero_grad();
    t.backward(t.loss(x + input.grad().tanh()));
  });
}

void tied_layers(Training& t) {
  t.model.register_module("shared", t.body);
  t.loss = [&t](const Tensor& x) {
    return miss(t.head(t.hidden(x)) + t.hidden(x).mm(t.body->weight) / 10, x);
  };
  auto adam = t.adam();
  t.run_plainly(adam);
}

void experts_that_some_ranks_skip(Training& t) {
  nn::Linear expert = t.model.register_module("expert", nn::Linear(64, 32));
  auto sgd = t.sgd();
  t.run({&sgd}, [&](const Tensor& x) {
    sgd.zero_grad(/*set_to_none=*/t.number % 2 == 0);
    const bool is_chosen = t.number % 3 != 0 && (t.number + rank()) % 4 < 2;
    t.backward(t.loss(x) + (is_chosen ? miss(expert(t.hidden(x)), x) / 2 : torch::zeros({})));
    t.step(sgd);
  });
}

void frozen_for_a_while(Training& t) {
  auto sgd = t.sgd();
  t.run_passes(sgd, [&](const Tensor& x) {
    for (const Tensor& weight : t.body->parameters()) weight.requires_grad_(t.number % 8 >= 2);
    t.backward(t.loss(x));
  });
}

void sparse_embedding(Training& t) {
  const auto table =
      t.model.register_module("table", nn::Embedding(nn::EmbeddingOptions(40, 32).sparse(true)));
  t.loss = [&t, table](const Tensor& x) {
    return miss(t.head(t.hidden(x + table->forward(x.argmax(1)) / 10)), x);
  };
  auto sgd = t.sgd();
  t.run_plainly(sgd);
}

void two_optimizers_in_turn(Training& t) {
  auto of_body = t.sgd(t.body->parameters());
  optim::RMSprop of_head(t.head->parameters(), optim::RMSpropOptions(0.003).eps(1e-3));
  t.run({&of_body, &of_head}, [&](const Tensor& x) {
    for (optim::Optimizer* optimizer : std::array<optim::Optimizer*, 2>{&of_body, &of_head}) {
      t.model.zero_grad();
      t.backward(t.loss(x));
      t.step(*optimizer);
    }
  });
}

// --- the comparison ----------------------------------------------------------------------------

struct Shape {
  const char* name;
  void (*train)(Training&);
};

class LoopShapes : public ::testing::TestWithParam<Shape> {
 protected:
  void SetUp() override {
    if (!device().is_cpu()) GTEST_SKIP() << "the stand-in is too slow for so many loops";
  }

  static std::unique_ptr<Training> train(const char* spec, int steps) {
    auto training = std::make_unique<Training>(spec, steps);
    GetParam().train(*training);
    EXPECT_TRUE(is_same_on_all_ranks(training->update)) << spec;
    EXPECT_TRUE(is_same_on_all_ranks(training->buffers)) << spec;
    return training;
  }
};

TEST_P(LoopShapes, EndWithTheWeightsOfPlainMpi) {
  const Warnings warnings;
  const auto expected = train(nullptr, 12);
  const auto found = train("hhuff", 12);
  // Only the order of the sums may differ. Each step rounds a weight by up to 2^-24 of its size, a
  // few times, and the weights are up to about a hundred times as large as their update.
  EXPECT_LT((found->update - expected->update).norm().item<double>(),
            1e-4 * expected->update.norm().item<double>());
  EXPECT_TRUE(torch::allclose(found->buffers, expected->buffers, 1e-4, 1e-5));
  EXPECT_THAT(warnings.texts, IsEmpty());
}

TEST_P(LoopShapes, TrainUnderLossyMethods) {
  if (world() > 2) GTEST_SKIP() << "it takes long";
  const Warnings warnings;
  const double dense = train(nullptr, 50)->progress;
  EXPECT_GT(dense, 0.5);
  for (const char* spec : {"topk(keep=0.1)", "dgc(keep=0.1,warmup=8)", "powersgd(matrix_rank=4)"})
    EXPECT_GT(train(spec, 50)->progress, 0.8 * dense) << spec;
  EXPECT_THAT(warnings.texts, ::testing::Each(::testing::Not(HasSubstr("differ between"))));
}

// NOLINTNEXTLINE(*-avoid-non-const-global-variables): GoogleTest defines them
INSTANTIATE_TEST_SUITE_P(Loops, LoopShapes,
                         ::testing::ValuesIn(std::vector<Shape>{
                             {"two_objectives", two_objectives<false>},
                             {"two_objectives_kept_as_views", two_objectives<true>},
                             {"gradient_surgery", gradient_surgery},
                             {"gradient_of_the_last_step", gradient_of_the_last_step},
                             {"gradient_saved_by_the_next_graph", gradient_saved_by_the_next_graph},
                             {"views_of_a_flat_gradient", views_of_a_flat_gradient},
                             {"handles_taken_once", handles_taken_once},
                             {"retained_graph", retained_graph<false, false>},
                             {"graph_retained_over_the_step", retained_graph<true, false>},
                             {"retained_graph_and_handles_of_buffers", retained_graph<false, true>},
                             {"second_graph_with_a_saved_buffer", second_graph_with_a_saved_buffer},
                             {"gan_with_batch_norm", gan<false>},
                             {"gan_with_a_mask", gan<true>},
                             {"batch_norm", batch_norm},
                             {"spectral_norm", spectral_norm},
                             {"gradient_penalty", gradient_penalty},
                             {"truncated_recurrence", truncated_recurrence},
                             {"sam_with_a_local_first_pass", sharpness_aware<false, false>},
                             {"sam", sharpness_aware<true, false>},
                             {"sam_under_adam", sharpness_aware<true, true>},
                             {"adversarial_weights", adversarial_weights},
                             {"first_order_maml", first_order_maml},
                             {"reptile", reptile},
                             {"weight_noise", weight_noise},
                             {"roll_back", roll_back},
                             {"weights_loaded_after_a_dry_run", weights_loaded_after_a_dry_run},
                             {"lookahead", lookahead},
                             {"clipped_and_pruned_weights", clipped_and_pruned_weights},
                             {"update_by_hand", update_by_hand},
                             {"optimizer_that_is_no_part", optimizer_that_is_no_part},
                             {"averaged_teacher", averaged_teacher},
                             {"local_accumulation", accumulation<false>},
                             {"averaged_accumulation", accumulation<true>},
                             {"plain_last_pass", plain_last_pass},
                             {"closure", closure},
                             {"clipping_and_a_schedule", clipping_and_a_schedule},
                             {"skipped_batches", skipped_batches},
                             {"adversarial_inputs", adversarial_inputs},
                             {"tied_layers", tied_layers},
                             {"experts_that_some_ranks_skip", experts_that_some_ranks_skip},
                             {"frozen_for_a_while", frozen_for_a_while},
                             {"sparse_embedding", sparse_embedding},
                             {"two_optimizers_in_turn", two_optimizers_in_turn},
                         }),
                         [](const auto& test) { return test.param.name; });

}  // namespace
}  // namespace libtorch_testing
