// Programs of many shapes under DataParallel, against one process on the whole batch.
#include <csignal>
#include <filesystem>
#include <fstream>
#include <random>

#include <sys/resource.h>
#include <torch/csrc/jit/runtime/graph_executor.h>

#include "testing.h"

namespace libtorch_testing {
namespace {

using gradwire::mpi::Part;
using torch::Tensor;
using Tensors = std::vector<Tensor>;

constexpr std::int64_t kBatch = 24;  ///< It divides among up to four ranks.

Tensor weight_of(c10::IntArrayRef shape) {
  return (torch::randn(shape) / std::sqrt(shape[0])).to(device()).requires_grad_();
}

Tensor whole_batch(int step) {
  torch::manual_seed(1000 + step);
  return torch::randn({kBatch, 32}).to(device());
}

Tensor share_of(const Tensor& batch) { return batch.chunk(world())[static_cast<unsigned>(rank())]; }
Tensor error_in(const Tensor& y, const Tensor& x) { return torch::mse_loss(y, x.flip(1).tanh()); }
optim::SGDOptions with_momentum(double rate) { return optim::SGDOptions(rate).momentum(0.9); }

Tensor flat(const Tensors& tensors) {
  Tensors parts;
  for (const Tensor& tensor : tensors)
    parts.push_back((tensor.is_complex() ? torch::view_as_real(tensor) : tensor).flatten());
  return torch::cat(parts).detach();
}

double distance(const Tensor& found, const Tensor& expected) {
  return ((found - expected).norm() / expected.norm()).item<double>();
}

/// Makes DataParallel's calls, or without a spec those of a single process.
class Driver {
 public:
  explicit Driver(const char* spec) : spec_(spec) {
    torch::manual_seed(spec != nullptr ? rank() : 0);
  }

  void start(const std::vector<Part>& parts) {
    if (spec_ != nullptr) parallel_ = std::make_unique<DataParallel>(parts, MPI_COMM_WORLD, spec_);
  }
  DataParallel* parallel() const { return parallel_.get(); }
  Tensor batch(int step) const {
    return parallel_ ? share_of(whole_batch(step)) : whole_batch(step);
  }
  void backward(const Tensor& loss, const gradwire::mpi::BackwardOptions& options = {}) const {
    parallel_ ? parallel_->backward(loss, options) : loss.backward({}, options.retain_graph);
  }
  void step(optim::Optimizer& optimizer) const {
    parallel_ ? parallel_->step(optimizer) : optimizer.step();
  }

 private:
  const char* spec_;
  std::unique_ptr<DataParallel> parallel_;
};

/// Two layers of bare tensors.
struct Perceptron {
  Tensor first = weight_of({32, 64});
  Tensor second = weight_of({64, 32});

  Tensors weights() const { return {first, second}; }
  Tensor operator()(const Tensor& x) const { return x.mm(first).tanh().mm(second); }
  Tensor loss(const Tensor& x) const { return error_in((*this)(x), x); }
};

// --- programs ----------------------------------------------------------------------------------

struct Result {
  Tensor weights;
  double loss;  ///< It is measured on a batch that was not trained on.
};

Result result_of(const Tensors& weights, const std::function<Tensor(const Tensor&)>& loss) {
  return {.weights = flat(weights), .loss = loss(whole_batch(-1)).item<double>()};
}

/// The generator's pass also reaches the critic, which clears that gradient.
Result gan(Driver& driver, int steps) {
  nn::Linear generator(32, 32);
  nn::Sequential critic;
  critic->push_back(nn::Linear(32, 64));
  critic->push_back(nn::Softplus());
  critic->push_back(nn::Linear(64, 1));
  generator->to(device());
  critic->to(device());
  optim::SGD of_generator(generator->parameters(), optim::SGDOptions(0.02).momentum(0.5));
  optim::SGD of_critic(critic->parameters(), optim::SGDOptions(0.02).momentum(0.5));
  driver.start({generator, critic, of_generator, of_critic});
  for (int step = 0; step < steps; ++step) {
    const Tensor real = driver.batch(2 * step) / 2 + 2;
    const Tensor fake = generator(driver.batch(2 * step + 1));
    const Tensor between = ((real + fake) / 2).detach().requires_grad_();
    const Tensor slope =
        torch::autograd::grad({critic->forward(between).sum()}, {between}, {}, true, true)[0];
    of_critic.zero_grad();
    driver.backward(critic->forward(fake.detach()).mean() - critic->forward(real).mean() +
                    5 * slope.square().sum(1).mean());
    driver.step(of_critic);
    of_generator.zero_grad();
    driver.backward(-critic->forward(fake).mean());
    driver.step(of_generator);
  }
  return result_of({generator->weight, generator->bias, flat(critic->parameters())},
                   [&](const Tensor& x) { return (generator(x).mean(0) - 2).square().mean(); });
}

/// One bare tensor is listed, and only the optimizer has the other.
Result script_with_head(Driver& driver, int steps) {
  // The stand-in cannot load the kernels that TorchScript would fuse.
  const torch::jit::GraphOptimizerEnabledGuard may_fuse(device().is_cpu());
  torch::jit::Module backbone("Backbone");
  const Tensor inner = weight_of({32, 64});
  backbone.register_parameter("inner", inner, /*is_buffer=*/false);
  backbone.register_buffer("seen", torch::zeros({}, device()));
  backbone.define(R"(
def forward(self, x):
    self.seen = self.seen + x.sum()
    return torch.tanh(x.mm(self.inner))
)");
  const Tensor head = weight_of({64, 32});
  const Tensor bias = weight_of({32});
  optim::SGD optimizer({inner, head, bias}, with_momentum(0.2));
  driver.start({backbone, head, optimizer});
  const auto loss = [&](const Tensor& x) {
    return error_in(backbone.forward({x}).toTensor().mm(head) + bias, x);
  };
  for (int step = 0; step < steps; ++step) {
    optimizer.zero_grad();
    driver.backward(loss(driver.batch(step)));
    driver.step(optimizer);
  }
  EXPECT_TRUE(is_same_on_all_ranks(backbone.attr("seen").toTensor()));
  return result_of({inner, head, bias}, loss);
}

Result two_optimizers(Driver& driver, int steps) {
  const Perceptron net;
  optim::SGD body({net.first}, with_momentum(0.2));
  optim::Adam head({net.second}, optim::AdamOptions(0.01).eps(1e-3));
  driver.start({body, head});
  for (int step = 0; step < steps; ++step) {
    body.zero_grad();
    head.zero_grad();
    driver.backward(net.loss(driver.batch(step)));
    if (driver.parallel() != nullptr && step % 2 == 0) {
      driver.parallel()->step();
    } else {
      driver.step(body);
      driver.step(head);
    }
  }
  return result_of(net.weights(), [&](const Tensor& x) { return net.loss(x); });
}

/// A custom function computes the layer again in its backward pass, and passes on the weight's
/// gradient in one of these ways.
enum class Way : std::uint8_t { returned, nested, written };

struct Recomputed : torch::autograd::Function<Recomputed> {
  using Context = torch::autograd::AutogradContext;

  static Tensor layer(const Tensor& x, const Tensor& weight) { return x + x.mm(weight).tanh() / 2; }

  static Tensor forward(Context* context, const Tensor& x, const Tensor& weight, Way way) {
    context->save_for_backward({x});
    context->saved_data["weight"] = weight;
    context->saved_data["way"] = static_cast<int>(way);
    return layer(x, weight);
  }

  static Tensors backward(Context* context, const Tensors& outer) {
    const torch::AutoGradMode enabled(true);
    const Tensor x = context->get_saved_variables()[0].detach().requires_grad_();
    const Tensor weight = context->saved_data["weight"].toTensor();
    const auto way = static_cast<Way>(context->saved_data["way"].toInt());
    if (way == Way::nested) {
      layer(x, weight).backward(outer[0]);
      return {x.grad(), {}, {}};
    }
    const Tensors inner = torch::autograd::grad({layer(x, weight)}, {x, weight}, outer);
    if (way == Way::returned) return {inner[0], inner[1], {}};
    weight.mutable_grad() = weight.grad().defined() ? weight.grad() + inner[1] : inner[1];
    return {inner[0], {}, {}};
  }
};

/// The layer runs twice with one weight, as the steps of a solver do.
template <Way kFirst, Way kSecond>
Result adjoint(Driver& driver, int steps) {
  const Perceptron net;
  const Tensor field = weight_of({64, 64});
  optim::SGD optimizer({net.first, field, net.second}, with_momentum(0.1));
  driver.start({optimizer});
  const auto loss = [&](const Tensor& x) {
    const Tensor halfway = Recomputed::apply(x.mm(net.first), field, kFirst);
    return error_in(Recomputed::apply(halfway, field, kSecond).mm(net.second), x);
  };
  for (int step = 0; step < steps; ++step) {
    optimizer.zero_grad();
    driver.backward(loss(driver.batch(step)));
    driver.step(optimizer);
  }
  return result_of({net.first, field, net.second}, loss);
}

/// In each epoch of five steps, the shares differ and may be empty. Only the last rank has data for
/// the last two, and the rate follows a mean over the ranks.
Result uneven_data(Driver& driver, int steps) {
  const Perceptron net;
  optim::SGD optimizer(net.weights(), with_momentum(0.2));
  driver.start({optimizer});
  DataParallel* const parallel = driver.parallel();
  for (int step = 0; step < steps; ++step) {
    const int place = step % 5;
    const auto start = [&](int of) { return of == world() ? kBatch : of * (place % 3) * 3; };
    const Tensor x = parallel != nullptr ? whole_batch(step).slice(0, place < 3 ? start(rank()) : 0,
                                                                   start(rank() + 1))
                                         : whole_batch(step);
    if (parallel == nullptr || place < 3 || is_last_rank()) {
      const auto samples = static_cast<std::uint64_t>(x.size(0));
      const Tensor loss = net.loss(x);
      optimizer.zero_grad();
      driver.backward(loss, {.samples = samples});
      driver.step(optimizer);
      const auto own = loss.item<double>();
      optimizer.param_groups()[0].options().set_lr(
          0.1 + (parallel != nullptr ? parallel->mean(own, samples) : own) / 10);
    }
    if (parallel != nullptr && place == 4) parallel->join();
  }
  return result_of(net.weights(), [&](const Tensor& x) { return net.loss(x); });
}

/// In turn, the gradient is written before `backward`, after it, into zeros, and without it.
Result written_by_hand(Driver& driver, int steps) {
  const Perceptron net;
  optim::SGD optimizer(net.weights(), with_momentum(0.2));
  driver.start({optimizer});
  for (int step = 0; step < steps; ++step) {
    const int turn = step % 4;
    const Tensor x = driver.batch(step);
    const Tensors gradients = torch::autograd::grad({net.loss(x)}, net.weights());
    optimizer.zero_grad(/*set_to_none=*/turn != 2);
    if (turn == 0 || turn == 3) net.second.mutable_grad() = gradients[1];
    if (turn == 2) net.second.grad().copy_(gradients[1]);
    if (turn == 3) net.first.mutable_grad() = gradients[0];
    if (turn != 3) driver.backward(error_in(x.mm(net.first).tanh().mm(net.second.detach()), x));
    if (turn == 1) net.second.mutable_grad() = gradients[1];
    driver.step(optimizer);
  }
  return result_of(net.weights(), [&](const Tensor& x) { return net.loss(x); });
}

/// It also takes two losses of one graph.
Result complex_weights(Driver& driver, int steps) {
  const auto complex = [](c10::IntArrayRef shape) {
    return (torch::randn(shape, torch::kComplexFloat) / 6).to(device()).requires_grad_();
  };
  const Tensors weights{complex({32, 32}), complex({})};
  optim::SGD optimizer(weights, with_momentum(0.2));
  driver.start({optimizer});
  const auto output = [&](const Tensor& x) {
    return x.to(torch::kComplexFloat).mm(weights[0].conj()) + weights[1];
  };
  for (int step = 0; step < steps; ++step) {
    const Tensor x = driver.batch(step);
    const Tensor y = output(x);
    optimizer.zero_grad();
    driver.backward(error_in(torch::real(y), x), {.retain_graph = true});
    driver.backward(torch::imag(y).square().mean());
    driver.step(optimizer);
  }
  return result_of(weights, [&](const Tensor& x) { return error_in(torch::real(output(x)), x); });
}

struct Program {
  const char* name;
  Result (*train)(Driver&, int steps);

  Result operator()(const char* spec, int steps) const {
    Driver driver(spec);
    return train(driver, steps);
  }
};

class Programs : public ::testing::TestWithParam<Program> {};

TEST_P(Programs, EndWithinRoundingOfOneProcess) {
  const Tensor first = GetParam()(nullptr, 0).weights;
  const Tensor found = GetParam()("hhuff", 10).weights;
  EXPECT_TRUE(is_same_on_all_ranks(found));
  // Ten steps round each weight by up to 2^-24 of its size, a few times each, and the weights are
  // up to about a hundred times as large as their update.
  EXPECT_LT(distance(found - first, GetParam()(nullptr, 10).weights - first), 1e-4);
}

TEST_P(Programs, TrainUnderDgc) {
  if (!device().is_cpu()) GTEST_SKIP() << "the stand-in is too slow for so many steps";
  const double first = GetParam()(nullptr, 0).loss;
  const double dense = GetParam()(nullptr, 200).loss;
  const Result found = GetParam()("dgc(warmup=20)", 200);
  EXPECT_TRUE(is_same_on_all_ranks(found.weights));
  EXPECT_LT(dense, first / 2);
  EXPECT_GT(first - found.loss, 0.8 * (first - dense));
}

// NOLINTNEXTLINE(*-avoid-non-const-global-variables): GoogleTest defines them
INSTANTIATE_TEST_SUITE_P(
    Shapes, Programs,
    ::testing::Values(Program{"gan", gan}, Program{"script_with_head", script_with_head},
                      Program{"two_optimizers", two_optimizers},
                      Program{"adjoint", adjoint<Way::returned, Way::returned>},
                      Program{"nested_passes", adjoint<Way::nested, Way::nested>},
                      Program{"function_that_writes", adjoint<Way::written, Way::nested>},
                      Program{"uneven_data", uneven_data},
                      Program{"written_by_hand", written_by_hand},
                      Program{"complex_weights", complex_weights}),
    [](const auto& test) { return test.param.name; });

// --- passes and tensors ------------------------------------------------------------------------

TEST(Passes, FailOnceIfAWeightGetsMoreGradientsThanBefore) {
  const Tensor field = weight_of({32, 32});
  DataParallel parallel({field}, MPI_COMM_WORLD);
  const auto loss = [&](int layers) {
    field.mutable_grad() = Tensor();
    Tensor x = share_of(whole_batch(0));
    for (int i = 0; i < layers; ++i) x = Recomputed::apply(x, field, Way::nested);
    return x.square().mean();
  };
  parallel.backward(loss(1));
  EXPECT_THAT(error_of([&] { parallel.backward(loss(2)); }),
              HasSubstr("tensor0 has got more gradients"));
  parallel.backward(loss(2));
  EXPECT_TRUE(is_same_on_all_ranks(field.grad()));
}

TEST(Passes, HandOverAGradientBeforeTheEarlierLayersRunEvenAfterLoading) {
  nn::Linear head(32, 32);
  head->to(device());
  DataParallel parallel({head}, MPI_COMM_WORLD);
  for (int pass = 0; pass < 3; ++pass) {
    if (pass == 2) {
      std::stringstream saved;
      torch::save(head, saved);
      torch::load(head, saved);
    }
    const Tensor x = whole_batch(0).requires_grad_() * 2;
    bool is_handed_over = false;
    x.register_hook(
        [&](const Tensor& /*gradient*/) { is_handed_over = !head->bias.grad().defined(); });
    parallel.backward(head(x).sum());
    EXPECT_EQ(is_handed_over, pass > 0);
  }
}

TEST(Passes, MoveAKeptMeanAwayAndGoOnInTheSameMemory) {
  if (!device().is_cpu()) GTEST_SKIP();
  const Perceptron net;
  optim::SGD optimizer(net.weights(), 0.1);
  DataParallel parallel({optimizer}, MPI_COMM_WORLD);
  const auto pass = [&](int step) {
    optimizer.zero_grad();
    if (step == 2) net.loss(whole_batch(step)).backward();
    parallel.backward(net.loss(share_of(whole_batch(step))));
    return net.first.grad().data_ptr();
  };
  const void* const memory = pass(0);
  const Tensor kept = net.first.grad()[3];
  const Tensor values = kept.clone();
  for (const int step : {1, 2}) EXPECT_EQ(pass(step), memory);
  EXPECT_TRUE(have_same_bits(kept, values));

  const Tensor last = net.first.grad();
  const Tensor last_values = last.clone();
  parallel.backward(net.second.sum());
  if (is_last_rank()) parallel.backward(net.second.sum());
  parallel.join();
  EXPECT_TRUE(have_same_bits(last, last_values));
}

TEST(Passes, LeaveAnAssignedGradientUnchangedWithoutAPass) {
  const Tensor weight = weight_of({4});
  optim::SGD optimizer({weight}, 0.1);
  DataParallel parallel({optimizer}, MPI_COMM_WORLD);
  const Tensor own = torch::full_like(weight, 2 * rank());
  weight.mutable_grad() = own;
  parallel.step();
  EXPECT_EQ(own[0].item<int>(), 2 * rank());
  EXPECT_FLOAT_EQ(weight.grad()[0].item<float>(), static_cast<float>(world() - 1));
}

/// The guide shows its three calls.
TEST(Tensors, OfSeveralModulesAreNamedByPosition) {
  nn::Linear encoder(32, 32);
  encoder->to(device());
  torch::jit::Module script("Script");
  const Tensor weight = weight_of({32, 32});
  script.register_parameter("weight", weight, /*is_buffer=*/false);
  const Tensor log_std = weight_of({32});
  optim::Adam adam(encoder->parameters());
  optim::SGD sgd({weight, log_std}, 0.1);
  DataParallel parallel({encoder, script, log_std, adam, sgd}, MPI_COMM_WORLD);
  const Tensors weights{encoder->weight, weight, log_std};
  const Tensor first = flat(weights);
  const Tensor x = share_of(whole_batch(0));
  const Tensor loss = error_in(encoder(x).mm(weight) * log_std, x);
  parallel.backward(loss, {.samples = x.size(0), .retain_graph = true});
  parallel.step(adam);  // or step() for all optimizers
  EXPECT_EQ(flat(weights).ne(first).sum().item<int>(), 32 * 32);
  weight.set_data(weight.to(torch::kDouble));
  EXPECT_THAT(error_of([&] { parallel.backward(loss); }), HasSubstr("1.weight has changed"));
}

TEST(Tensors, KeepTheF32GradientsOfBf16Weights) {
  const Tensor weight = torch::ones({8, 8}, torch::kBFloat16).to(device()).requires_grad_();
  weight.set_grad_dtype(torch::kFloat);
  DataParallel parallel({weight}, MPI_COMM_WORLD);
  weight.sum().backward();
  parallel.backward(weight.sum() / 4096);
  EXPECT_TRUE(have_same_bits(weight.grad(), torch::full({8, 8}, 1 + 1.0 / 4096).to(device())));
}

TEST(Tensors, BuffersOfAnyLayoutAndSizeFollowRank0) {
  if (!device().is_cpu()) GTEST_SKIP();
  const Warnings warnings;  // LibTorch calls its compressed layouts a beta.
  const auto values = [](int of, int step) {
    const Tensor band = torch::ones({6, 6}).triu(of + step).mul(1 + of);
    return Tensors{
        band.to_sparse(),
        band.to_sparse_csr(),
        (torch::arange(5) + of + step).expand({3, 5}),
        band.t(),
        torch::full({step * (1 + (of + step) % 3)}, of),
    };
  };
  nn::Module module;
  const Tensor weight = module.register_parameter("weight", weight_of({4}));
  const Tensors buffers = values(rank(), 0);
  for (std::size_t i = 0; i < buffers.size(); ++i)
    module.register_buffer(c10::str("b", i), buffers[i]);
  DataParallel parallel({module}, MPI_COMM_WORLD);
  for (int step = 0; step < 4; ++step) {
    for (std::size_t i = 0; i < buffers.size() && step > 0; ++i) {
      const Tensor own = values(rank(), step)[i];
      own.is_sparse_csr() ? void(buffers[i].resize_as_sparse_(own).copy_(own))
                          : buffers[i].set_data(own);
    }
    if (step == 1) parallel.broadcast_buffers();
    if (step > 1) parallel.backward(weight.sum());
    for (std::size_t i = 0; i < buffers.size(); ++i) {
      EXPECT_TRUE(buffers[i].to_dense().equal(values(0, step)[i].to_dense())) << step << ", " << i;
      EXPECT_EQ(buffers[i].layout(), values(0, step)[i].layout());
    }
  }
}

TEST(Tensors, ARetainedGraphSurvivesTheBuffersUpdate) {
  nn::BatchNorm1d norm(32);
  norm->to(device());
  DataParallel parallel({norm}, MPI_COMM_WORLD);
  const Tensor y = norm(share_of(whole_batch(0)));
  parallel.backward(y.sum(), {.retain_graph = true});
  parallel.backward(y.square().sum());
  EXPECT_TRUE(is_same_on_all_ranks(norm->running_mean));
}

TEST(Tensors, AutogradSeesABufferThatWasOverwritten) {
  for (const bool steps : {false, true}) {
    nn::Module module;
    const Tensor weight = module.register_parameter("weight", weight_of({4}));
    const Tensor gain = module.register_buffer("gain", torch::ones(4, device()));
    DataParallel parallel({module}, MPI_COMM_WORLD);
    gain.fill_(1 + rank());
    const Tensor loss = (weight * gain).sum();
    parallel.backward(loss, {.retain_graph = true});
    EXPECT_EQ(gain[0].item<int>(), 1 + rank());
    steps ? void(parallel.step()) : parallel.broadcast_buffers();
    EXPECT_EQ(gain[0].item<int>(), 1);
    if (world() == 1) continue;
    EXPECT_THAT(error_of([&] { parallel.backward(loss); }), HasSubstr("modified by an inplace"));
  }
}

// --- replicas ----------------------------------------------------------------------------------

/// A perceptron under SGD with momentum, on all ranks.
struct Job {
  explicit Job(const std::string& spec, double rate = 0.2)
      : net((torch::manual_seed(0), Perceptron())),
        optimizer(net.weights(), with_momentum(rate)),
        parallel({optimizer}, MPI_COMM_WORLD, spec) {}

  Tensor loss(int step) const { return net.loss(share_of(whole_batch(step))); }
  Tensor weights() const { return flat(net.weights()); }
  double test_loss() const { return net.loss(whole_batch(-1)).item<double>(); }
  void train(int first, int end) {
    for (int step = first; step < end; ++step) {
      optimizer.zero_grad();
      parallel.backward(loss(step));
      parallel.step();
    }
  }

  Perceptron net;
  optim::SGD optimizer;
  DataParallel parallel;
};

TEST(Replicas, StartWithTheOptimizerOfRank0) {
  const auto train = [](int seed, int earlier_steps) {
    torch::manual_seed(seed);
    const Perceptron net;
    optim::Adam adam({net.first}, 0.01 * (1 + seed));
    optim::SGD sgd({net.second}, with_momentum(0.1));
    for (int step = 0; step < earlier_steps; ++step) {
      net.loss(whole_batch(step)).backward();
      adam.step();
      sgd.step();
    }
    DataParallel parallel({adam, sgd}, MPI_COMM_WORLD);
    for (const Tensor& weight : net.weights()) weight.mutable_grad() = Tensor();
    parallel.backward(net.loss(share_of(whole_batch(9))));
    parallel.step();
    return flat(net.weights());
  };
  EXPECT_TRUE(have_same_bits(train(rank(), rank() == 0 ? 3 : 0), train(0, 3)));
  EXPECT_TRUE(have_same_bits(train(rank(), rank()), train(0, 0)));
}

/// It can neither be saved nor tell its rate.
struct SignDescent : optim::Optimizer {
  struct Options : optim::OptimizerOptions {
    std::unique_ptr<OptimizerOptions> clone() const override { return std::make_unique<Options>(); }
  };

  explicit SignDescent(const Tensors& weights) : Optimizer(weights, std::make_unique<Options>()) {}

  Tensor step(LossClosure /*closure*/) override {
    for (const Tensor& weight : param_groups()[0].params())
      weight.detach().sub_(weight.grad().sign(), 0.01);
    return {};
  }

  void save(torch::serialize::OutputArchive& /*archive*/) const override {
    throw std::logic_error("not implemented");
  }
};

TEST(Replicas, StayEqualUnderAnOptimizerOfTheProgramsOwn) {
  torch::manual_seed(rank());
  const Perceptron net;
  SignDescent optimizer(net.weights());
  std::optional<Warnings> warnings(std::in_place);
  DataParallel parallel({optimizer}, MPI_COMM_WORLD);
  warnings->expect_only("is not copied to the other ranks, because saving it has failed: not impl");
  warnings.reset();
  const Tensor first = flat(net.weights());
  parallel.backward(net.loss(share_of(whole_batch(0))));
  parallel.step();
  EXPECT_NEAR((flat(net.weights()) - first).abs().min().item<double>(), 0.01, 1e-6);
  EXPECT_TRUE(is_same_on_all_ranks(flat(net.weights())));
}

TEST(Replicas, MendWeightsAndRefuseOptionsThatOneRankHasDisturbed) {
  if (world() == 1) GTEST_SKIP();
  for (unsigned seed = 0; seed < (device().is_cpu() ? 8U : 2U); ++seed) {
    std::mt19937 random(seed);
    const int step = 1 + static_cast<int>(random() % 30);
    const bool is_culprit = static_cast<int>(random() % 12) % world() == rank();
    const std::size_t which = random() % 2;
    Job job(seed % 4 < 2 ? "hhuff" : "dgc");
    job.train(0, step);
    if (seed % 2 == 0) {
      const Warnings warnings;
      for (const int first : {step, step + 9}) {
        if (is_culprit) job.net.weights()[which].detach().mul_(1.05);
        job.train(first, first + 9);
        EXPECT_TRUE(is_same_on_all_ranks(job.net.weights()[which])) << seed;
      }
      warnings.expect_only(c10::str("'tensor", which, "' differ").c_str());
      continue;
    }
    auto& options = dynamic_cast<optim::SGDOptions&>(job.optimizer.param_groups()[0].options());
    if (is_culprit) which == 0 ? options.lr(0.19) : options.momentum(0.8);
    const std::string error = error_of([&] { job.train(step, step + 1); });
    EXPECT_THAT(error, HasSubstr(which == 0 ? "lr in group 0" : "momentum in group 0")) << seed;
    EXPECT_TRUE(is_same_on_all_ranks(std::vector<std::uint8_t>(error.begin(), error.end())));
  }
}

/// Only its `save` and `load` reach its state.
struct DerivedAdam : optim::Adam {
  using Adam::Adam;
};

/// Rank 0 alone gets other weights and a state, as from a checkpoint.
template <typename Optimizer>
void expect_state_mended(const auto& options) {
  torch::manual_seed(0);
  const Perceptron net;
  Optimizer optimizer(net.weights(), options);
  DataParallel parallel({optimizer}, MPI_COMM_WORLD);
  const Warnings warnings;
  for (int step = 0; step < 3 && rank() == 0; ++step) {
    const Tensors gradients = torch::autograd::grad({net.loss(whole_batch(-2))}, net.weights());
    for (std::size_t i = 0; i < 2; ++i) net.weights()[i].mutable_grad() = gradients[i];
    optimizer.step();
  }
  for (int step = 0; step < 14; ++step) {
    optimizer.zero_grad();
    parallel.backward(net.loss(share_of(whole_batch(step))));
    parallel.step();
    if (step >= 9) EXPECT_TRUE(is_same_on_all_ranks(flat(net.weights()))) << step;
  }
}

TEST(Replicas, MendTheOptimizersStateWithTheWeights) {
  expect_state_mended<optim::Adam>(optim::AdamOptions(0.01).amsgrad(true));
  if (!device().is_cpu()) return;  // The stand-in is slow.
  expect_state_mended<optim::SGD>(with_momentum(0.2));
  expect_state_mended<DerivedAdam>(optim::AdamOptions(0.01));
}

TEST(Replicas, TrainAnEmbeddingWithALargestNormOnUnevenData) {
  if (!device().is_cpu()) GTEST_SKIP() << "the stand-in is too slow for so many steps";
  for (const char* const spec : {"hhuff", "topk(keep=0.1)"}) {
    torch::manual_seed(0);
    nn::Embedding table(nn::EmbeddingOptions(40, 32).max_norm(1));
    nn::Linear head(32, 4);
    optim::Adam optimizer({table->weight, head->weight, head->bias}, 0.03);
    DataParallel parallel({table, head, optimizer}, MPI_COMM_WORLD, spec);
    const Warnings warnings;
    const auto loss = [&](const Tensor& words) {
      return torch::cross_entropy_loss(head(table(words)), words % 4);
    };
    torch::manual_seed(1 + rank());
    for (int step = 0; step < (is_last_rank() ? 80 : 60); ++step) {
      optimizer.zero_grad();
      parallel.backward(loss(torch::randint(40, {8})));
      parallel.step();
    }
    parallel.join();
    if (world() > 1) warnings.expect_only("'0.weight' differ");
    EXPECT_TRUE(is_same_on_all_ranks(table->weight));
    EXPECT_LT(loss(torch::arange(40)).item<double>(), 0.2) << spec;
  }
}

TEST(Replicas, OfTwoObjectsEndUnevenDataInOneJoin) {
  Job critic("dgc");
  Job generator("hhuff");
  for (int epoch = 0; epoch < 2; ++epoch) {
    for (int step = 0; step < 1 + (epoch == 0 ? rank() : world() - 1 - rank()); ++step)
      for (Job* job : {&critic, &generator}) job->train(step, step + 1);
    DataParallel::join_all({&critic.parallel, &generator.parallel});
    for (Job* job : {&critic, &generator}) {
      job->train(9, 10);
      EXPECT_TRUE(is_same_on_all_ranks(job->weights()));
      EXPECT_EQ(job->parallel.stats().steps, (epoch + 1) * (world() + 1));
    }
  }
}

TEST(Replicas, NoticeABroadcastThatOneRankMakesAlone) {
  if (world() == 1) GTEST_SKIP();
  Job job("hhuff");
  EXPECT_THAT(error_of([&] { rank() == 0 ? job.parallel.broadcast_buffers() : job.train(0, 1); }),
              HasSubstr("broadcast_buffers"));
}

// --- what a lossy loop does with its means -----------------------------------------------------

/// Runs `turn` in place of four backward passes, once the delay has stopped growing. The gradients
/// do not depend on the weights, so rounding cannot grow.
Tensor update_of(const char* spec,
                 const std::function<void(Job&, const std::function<Tensor(double)>&)>& turn) {
  Job job(spec, 0.01);
  const Tensor first = job.weights();
  for (int step = 0; step < 18; ++step) {
    const auto loss = [&](double factor) {
      torch::manual_seed(100 * step + rank());
      const Tensor all = torch::cat({job.net.first.flatten(), job.net.second.flatten()});
      return (all * torch::randn(all.sizes()).to(device())).sum() * factor;
    };
    job.optimizer.zero_grad();
    if (step >= 12 && step < 16) {
      turn(job, loss);
    } else {
      job.parallel.backward(loss(1));
    }
    job.parallel.step();
  }
  EXPECT_TRUE(is_same_on_all_ranks(job.weights()));
  return job.weights() - first;
}

class LossyLoop : public ::testing::TestWithParam<const char*> {
 protected:
  static Tensor calm() {
    return update_of(GetParam(),
                     [](Job& job, const auto& loss) { job.parallel.backward(loss(1)); });
  }
};

TEST_P(LossyLoop, TakesASkippedBatchBack) {
  const auto update = [](int way, double skipped) {
    return update_of(GetParam(), [&](Job& job, const auto& loss) {
      job.parallel.backward(loss(skipped));
      way == 0 ? job.parallel.discard() : job.optimizer.zero_grad(/*set_to_none=*/way == 1);
      // The look at the cleared gradients must precede a plain pass.
      way == 3 ? loss(1).backward() : job.parallel.backward(loss(1));
    });
  };
  const Tensor expected = update(0, 2);
  for (const int way : {0, 1, 2, 3}) EXPECT_TRUE(have_same_bits(update(way, -3), expected)) << way;
  EXPECT_LT(distance(expected, calm()), 1e-4);
}

TEST_P(LossyLoop, TakesBatchesBackAfterWhichTheWeightsHaveMovedWithoutAStep) {
  const auto update = [](bool moves) {
    return update_of(GetParam(), [&](Job& job, const auto& loss) {
      const Tensor before = job.net.first.detach().clone();
      for (int pass = 0; pass < 4; ++pass) {
        job.parallel.backward(loss(-3));
        if (moves) job.net.first.data().add_(1);
        job.optimizer.zero_grad();
      }
      job.parallel.backward(loss(1));
      job.net.first.data().copy_(before);
    });
  };
  EXPECT_TRUE(have_same_bits(update(true), update(false)));
}

TEST_P(LossyLoop, AccumulatesPassesOfEitherKind) {
  const Tensor expected = update_of(GetParam(), [](Job& job, const auto& loss) {
    job.parallel.backward(loss(0.5));
    job.parallel.backward(loss(0.5));
  });
  const Tensor mixed = update_of(GetParam(), [](Job& job, const auto& loss) {
    job.parallel.backward(loss(0.5));
    loss(0.25).backward();
    job.parallel.backward(loss(0.25));
  });
  const Tensor plain_last = update_of(GetParam(), [](Job& job, const auto& loss) {
    job.parallel.backward(loss(0.5));
    loss(0.5).backward();
  });
  // Only the order of a few sums differs, and the weights are ten times as large as their update.
  EXPECT_LT(distance(mixed, expected), 1e-4);
  EXPECT_LT(distance(plain_last, expected), 1e-4);
  EXPECT_NEAR((expected.norm() / calm().norm()).item<double>(), 1, 0.5);
}

TEST_P(LossyLoop, FollowsALossScale) {
  const Tensor found = update_of(GetParam(), [](Job& job, const auto& loss) {
    job.parallel.set_loss_scale(4096);
    job.parallel.backward(loss(INFINITY));
    EXPECT_FALSE(job.net.first.grad().isfinite().all().item<bool>());
    job.optimizer.zero_grad();
    job.parallel.set_loss_scale(64);
    job.parallel.backward(loss(64));
    for (const Tensor& weight : job.net.weights()) weight.grad().div_(64);
    job.parallel.set_loss_scale(std::nullopt);
  });
  EXPECT_LT(distance(found, calm()), 1e-4);
}

TEST_P(LossyLoop, TrainsThroughAClippedSpikeAndWithGradientsSummedElsewhere) {
  if (!device().is_cpu()) GTEST_SKIP() << "the stand-in is too slow for so many steps";
  const auto progress = [](double spike, int parts) {
    Job job(GetParam());
    const double first = job.test_loss();
    for (int step = 0; step < 150; ++step) {
      Tensors sums(2, torch::zeros({}));
      for (int part = 0; part < parts; ++part) {
        job.optimizer.zero_grad();
        job.parallel.backward(job.loss(step) * (step == 30 && is_last_rank() ? spike : 1) / parts);
        for (std::size_t i = 0; i < 2; ++i) sums[i] = sums[i] + job.net.weights()[i].grad();
      }
      for (std::size_t i = 0; i < 2 && parts > 1; ++i)
        job.net.weights()[i].mutable_grad() = sums[i];
      nn::utils::clip_grad_norm_(job.net.weights(), 1);
      job.parallel.step();
    }
    EXPECT_EQ(job.parallel.stats().steps, 150 * parts);
    return first - job.test_loss();
  };
  const double expected = progress(1, 1);
  EXPECT_GT(expected, 0.3);
  EXPECT_GT(progress(1e5, 1), 0.9 * expected);
  EXPECT_GT(progress(1, 2), 0.9 * expected);
}

// A skipped batch counts for the warm-up and the seeds, so these specs have neither.
// NOLINTNEXTLINE(*-avoid-non-const-global-variables): GoogleTest defines them
INSTANTIATE_TEST_SUITE_P(Specs, LossyLoop,
                         ::testing::Values("topk(keep=0.1)",
                                           "dgc(keep=0.1,warmup=0,values=f32,exact=true)"));

/// The gradient is constant, so only error feedback brings its smaller elements to the weights.
template <typename Optimizer>
void expect_own_steps_to_count() {
  const Tensor weight = torch::zeros({64, 64}, torch::device(device()).requires_grad(true));
  const Tensor slope = torch::linspace(1, 1.5, 4096).view_as(weight).to(device());
  Optimizer optimizer({weight}, 0.01);
  DataParallel parallel({optimizer}, MPI_COMM_WORLD, "topk(keep=0.25,delay=ignore)");
  for (int step = 0; step < 9; ++step) {
    optimizer.zero_grad();
    parallel.backward((weight * slope).sum());
    optimizer.step();
  }
  EXPECT_LT(weight.max().item<double>(), 0);
}

TEST(ErrorFeedback, CountsTheOwnStepsOfAnOptimizerWithAState) {
  expect_own_steps_to_count<optim::RMSprop>();
  expect_own_steps_to_count<optim::Adagrad>();
}

TEST(Sgc, TakesTheSameStepsWhetherAnEditReplacesTheMeanOrNot) {
  const auto update = [](bool replaces) {
    torch::manual_seed(0);
    const Tensor weight = torch::zeros({64, 64}, torch::device(device()).requires_grad(true));
    optim::SGD optimizer({weight}, 0.1);
    DataParallel parallel({optimizer}, MPI_COMM_WORLD, "sgc(threshold=0.01)");
    torch::manual_seed(1 + rank());
    for (int step = 0; step < 4; ++step) {
      optimizer.zero_grad();
      parallel.backward((weight * torch::randn({64, 64}).to(device())).mean() * 64);
      weight.mutable_grad() = replaces ? weight.grad() / 2 : weight.grad().div_(2);
      parallel.step();
    }
    return weight;
  };
  EXPECT_TRUE(have_same_bits(update(true), update(false)));
}

TEST(Dgc, GivesMeansOfAGradientsSizeAndOnlyTheOptimizersMomentum) {
  const Perceptron net;
  const Tensor exact = weight_of({32, 32});
  optim::SGD optimizer({net.first, exact}, with_momentum(0.01));
  DataParallel parallel({net.first, net.second, exact, optimizer}, MPI_COMM_WORLD,
                        "dgc(keep=1,values=f32,mask=false)\nlossless\ttensor2");
  const Tensor first = torch::stack({net.first.mean(), exact.mean()}).detach();
  for (int step = 0; step < 80; ++step) {
    optimizer.zero_grad();
    net.second.mutable_grad() = Tensor();
    parallel.backward(net.first.sum() + net.second.sum() + exact.sum());
    parallel.step();
    ASSERT_NEAR(net.second.grad().mean().item<double>(), 1, 1e-5);
    ASSERT_LT(net.first.grad().mean().item<double>(), 1 + 1e-5);
  }
  // With everything kept, the method's momentum moves the weights as SGD's own does.
  const Tensor moved = torch::stack({net.first.mean(), exact.mean()}) - first;
  EXPECT_NEAR((moved[0] / moved[1]).item<double>(), 1, 1e-3);
}

TEST(Dgc, StopsALoopThatStepsOneOfTwoOptimizersItself) {
  const Perceptron net;
  optim::SGD body({net.first}, with_momentum(0.1));
  optim::SGD head({net.second}, with_momentum(0.1));
  DataParallel parallel({body, head}, MPI_COMM_WORLD, "dgc");
  parallel.backward(net.loss(whole_batch(0)));
  parallel.step();
  parallel.backward(net.loss(whole_batch(0)));
  parallel.step(body);
  head.step();
  EXPECT_THAT(error_of([&] { parallel.backward(net.loss(whole_batch(1))); }),
              HasSubstr("has stepped tensor1"));
  optim::SGD other({net.first}, 0.1);
  EXPECT_THAT(error_of([&] { parallel.step(other); }), HasSubstr("was not given"));
}

// --- checkpoints -------------------------------------------------------------------------------

TEST_F(Checkpoints, ResumeBitForBit) {
  for (const char* const spec : {"hhuff", "dgc(warmup=4)"}) {
    Job first(spec);
    Job second(spec, /*rate=*/1);
    EXPECT_FALSE(second.parallel.load_checkpoint(folder() / spec));
    first.train(0, 3);
    first.parallel.save_checkpoint(folder() / spec, 3);
    first.train(3, 6);
    EXPECT_EQ(second.parallel.load_checkpoint(folder() / spec), 3);
    second.train(3, 6);
    EXPECT_TRUE(have_same_bits(second.weights(), first.weights())) << spec;
  }
}

TEST_F(Checkpoints, KeepBuffersAndNameAnotherModel) {
  nn::BatchNorm1d norm(32);
  norm->to(device());
  optim::LBFGS optimizer(norm->parameters());
  DataParallel parallel({norm, optimizer}, MPI_COMM_WORLD);
  parallel.backward(norm(share_of(whole_batch(0))).sum());
  const Tensor saved = norm->running_mean.clone();
  parallel.save_checkpoint(folder());
  norm->running_mean.zero_();
  EXPECT_EQ(parallel.load_checkpoint(folder()), 0);
  EXPECT_TRUE(have_same_bits(norm->running_mean, saved));

  optim::Adam adam(norm->parameters());
  DataParallel other({norm, adam}, MPI_COMM_WORLD);
  EXPECT_THAT(error_of([&] { other.load_checkpoint(folder()); }),
              HasSubstr("where this program has torch::optim::Adam"));
}

/// After uneven data and after loading, the optimizer must go on like that of the last rank.
template <typename Optimizer>
void expect_copied_whole(const std::filesystem::path& folder, bool is_tied, const auto& options) {
  torch::manual_seed(0);
  const Perceptron net;
  Tensors weights = net.weights();
  if (is_tied) weights.push_back(net.first);
  Optimizer optimizer(weights, options);
  DataParallel parallel({optimizer}, MPI_COMM_WORLD);
  const auto train = [&](int steps) {
    for (int step = 0; step < steps; ++step) {
      parallel.step([&] {
        optimizer.zero_grad();
        Tensor loss = net.loss(share_of(whole_batch(step)));
        parallel.backward(loss);
        return loss;
      });
    }
    return flat(net.weights());
  };
  train(is_last_rank() ? 2 : 1);
  parallel.join();
  parallel.save_checkpoint(folder);
  const Tensor expected = train(2);
  EXPECT_TRUE(is_same_on_all_ranks(expected));
  parallel.load_checkpoint(folder);
  EXPECT_TRUE(have_same_bits(train(2), expected));
  EXPECT_EQ(optimizer.state().size(), (std::is_same_v<Optimizer, optim::LBFGS> ? 1 : 2));
}

TEST_F(Checkpoints, AndJoinCopyTiedWeightsAndAShortHistory) {
  expect_copied_whole<optim::SGD>(folder(), /*is_tied=*/true, with_momentum(0.1));
  expect_copied_whole<optim::Adam>(folder(), /*is_tied=*/true, optim::AdamOptions());
  if (!device().is_cpu()) return;  // The stand-in is slow.
  expect_copied_whole<optim::Adagrad>(folder(), /*is_tied=*/true, optim::AdagradOptions());
  expect_copied_whole<optim::LBFGS>(folder(), /*is_tied=*/false, optim::LBFGSOptions().max_iter(3));
}

/// tests/python/test_libtorch.py runs this on changing numbers of ranks. With TEST_FILE_LIMIT, a
/// rank dies as it writes more bytes than that to a file.
TEST(Resumed, TrainsUntilAStepAndSaves) {
  const std::filesystem::path folder = variable("TEST_CHECKPOINT");
  if (folder.empty()) GTEST_SKIP();
  Job job(variable("TEST_SPEC"));
  const auto first = static_cast<int>(job.parallel.load_checkpoint(folder).value_or(0));
  ASSERT_EQ(first, std::stoi(variable("TEST_FIRST_STEP")));
  const int end = std::stoi(variable("TEST_END_STEP"));
  job.train(first, end);
  if (const std::string text = variable("TEST_FILE_LIMIT"); !text.empty()) {
    const rlimit limit{.rlim_cur = std::stoul(text), .rlim_max = std::stoul(text)};
    ASSERT_NE(std::signal(SIGXFSZ, [](int /*signal*/) { (void)std::raise(SIGKILL); }), SIG_ERR);
    ASSERT_EQ(setrlimit(RLIMIT_FSIZE, &limit), 0);
  }
  job.parallel.save_checkpoint(folder, static_cast<std::uint64_t>(end));
  const Tensor weights = job.weights();
  EXPECT_TRUE(is_same_on_all_ranks(weights));
  if (rank() != 0) return;
  std::ofstream(folder.string() + ".weights", std::ios::binary)
      .write(static_cast<const char*>(weights.data_ptr()),
             static_cast<std::streamsize>(weights.nbytes()));
  std::ofstream(folder.string() + ".loss") << job.test_loss();
}

}  // namespace
}  // namespace libtorch_testing
