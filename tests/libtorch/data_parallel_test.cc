// DataParallel against loops that average with plain MPI. tests/libtorch_program.py builds and runs
// it. There are few files, because each translation unit with LibTorch takes a minute to compile.
//
// TEST_THREAD_LEVEL=single starts MPI without threads.
#include <array>
#include <atomic>
#include <filesystem>
#include <fstream>
#include <sstream>

#include "testing.h"

using namespace libtorch_testing;  // NOLINT(*-using-namespace): `main` needs it too

namespace {

/// Its first linear layer closes a bucket in f32. It ties two weights, freezes one, and has two
/// layers that a pass may skip.
struct Net : nn::Module {
  nn::Conv2d conv = register_module("conv", nn::Conv2d(3, 8, 3));
  nn::BatchNorm2d norm = register_module("norm", nn::BatchNorm2d(8));
  nn::Linear wide = register_module("wide", nn::Linear(8 * 4 * 4, 4200));
  nn::Linear narrow = register_module("narrow", nn::Linear(4200, 16));
  torch::Tensor tied = register_parameter("tied", torch::randn({16, 16}) / 4);
  torch::Tensor tied_again = register_parameter("tied_again", tied);
  torch::Tensor frozen = register_parameter("frozen", torch::randn(16), /*requires_grad=*/false);
  nn::Linear sometimes = register_module("sometimes", nn::Linear(16, 16));
  nn::Linear never = register_module("never", nn::Linear(nn::LinearOptions(16, 16).bias(false)));

  static std::shared_ptr<Net> make(int seed = 0, torch::Dtype dtype = torch::kFloat) {
    torch::manual_seed(seed);
    auto net = std::make_shared<Net>();
    net->to(device());
    for (torch::Tensor& tensor : net->parameters()) tensor.set_data(tensor.to(dtype));
    for (const torch::Tensor& tensor : {net->norm->running_mean, net->norm->running_var})
      tensor.set_data(tensor.to(dtype));
    return net;
  }

  /// The layer `sometimes` runs on all ranks, on rank 0 alone, and on none, in turn.
  torch::Tensor loss(int batch, int micro_batch = 0) {
    torch::manual_seed(100 + 1000 * batch + 100 * micro_batch + rank());
    torch::Tensor x = torch::randn({4, 3, 6, 6}).to(conv->weight.options());
    x = narrow(torch::tanh(wide(norm(conv(x)).flatten(1))));
    x = torch::tanh(x.mm(tied) + frozen).mm(tied_again.t());
    if (batch % 3 == 0 || (batch % 3 == 1 && rank() == 0)) x = sometimes(x);
    return x.square().mean();
  }

  std::vector<torch::Tensor> distinct_parameters() {
    std::vector<torch::Tensor> found;
    for (const auto& item : named_parameters())
      if (item.key() != "tied_again") found.push_back(item.value());
    return found;
  }
};

optim::SGD sgd_for(Net& net) {
  return optim::SGD(net.distinct_parameters(),
                    optim::SGDOptions(0.05).momentum(0.9).weight_decay(0.01));
}

/// Sums in f32 or f64, and rounds the mean once. MPI's own order matters only beyond two ranks.
torch::Tensor plain_mean(const torch::Tensor& own) {
  const bool is_double = own.scalar_type() == torch::kDouble;
  const torch::Tensor sum =
      own.to(torch::kCPU, is_double ? torch::kDouble : torch::kFloat, false, true).contiguous();
  MPI_Datatype type = is_double ? MPI_DOUBLE : MPI_FLOAT;
  const auto count = static_cast<int>(sum.numel());
  if (world() <= 2) {
    MPI_Allreduce(MPI_IN_PLACE, sum.data_ptr(), count, type, MPI_SUM, MPI_COMM_WORLD);
    return torch::empty_like(own).copy_(sum / world());
  }
  const torch::Tensor mean = own.to(torch::kCPU, own.scalar_type(), false, true).contiguous();
  gradwire::DType dtype = is_double ? gradwire::DType::f64 : gradwire::DType::f32;
  if (own.scalar_type() == torch::kHalf) dtype = gradwire::DType::f16;
  if (own.scalar_type() == torch::kBFloat16) dtype = gradwire::DType::bf16;
  gradwire::mpi::allreduce(MPI_IN_PLACE, mean.data_ptr(), count, dtype, MPI_SUM, MPI_COMM_WORLD,
                           {.mean = true});
  return torch::empty_like(own).copy_(mean);
}

void average_plainly(Net& net) {
  for (const torch::Tensor& weight : net.distinct_parameters()) {
    int is_used = weight.grad().defined() ? 1 : 0;
    MPI_Allreduce(MPI_IN_PLACE, &is_used, 1, MPI_INT, MPI_MAX, MPI_COMM_WORLD);
    if (is_used == 0) continue;
    weight.mutable_grad() =
        plain_mean(weight.grad().defined() ? weight.grad() : torch::zeros_like(weight));
  }
}

void expect_same_bits(Net& found, Net& expected) {
  const auto others = expected.named_parameters();
  for (const auto& item : found.named_parameters()) {
    EXPECT_TRUE(have_same_bits(item.value(), others[item.key()])) << item.key();
    EXPECT_TRUE(have_same_bits(item.value().grad(), others[item.key()].grad()))
        << item.key() << ".grad";
  }
}

void take_step(Net& net, optim::Optimizer& optimizer, DataParallel& parallel, int batch) {
  optimizer.zero_grad();
  parallel.backward(net.loss(batch));
  parallel.step();
}

// --- lossless loops ----------------------------------------------------------------------------

struct Loop {
  const char* name = "";
  const char* spec = "lossless";
  torch::Dtype dtype = torch::kFloat;
  bool is_channels_last = false;
  bool keeps_zeros = false;
  bool clips = false;
  bool has_groups = false;
  int micro_batches = 1;
};

/// A model with its optimizer and scheduler.
struct Trainer {
  Loop loop;
  std::shared_ptr<Net> net;
  std::unique_ptr<optim::Optimizer> optimizer;
  std::unique_ptr<optim::StepLR> scheduler;

  Trainer(const Loop& chosen, int seed) : loop(chosen), net(Net::make(seed, loop.dtype)) {
    const torch::Tensor& kernel = net->conv->weight;
    if (loop.is_channels_last)
      kernel.set_data(kernel.contiguous(torch::MemoryFormat::ChannelsLast));
    if (loop.has_groups) {
      const std::vector<torch::Tensor> all = net->distinct_parameters();
      std::vector<optim::OptimizerParamGroup> groups;
      groups.emplace_back(std::vector(all.begin(), all.begin() + 5),
                          std::make_unique<optim::AdamWOptions>(0.02));
      groups.emplace_back(std::vector(all.begin() + 5, all.end()));
      optimizer = std::make_unique<optim::AdamW>(groups);
    } else {
      optimizer = std::make_unique<optim::SGD>(sgd_for(*net));
    }
    scheduler = std::make_unique<optim::StepLR>(*optimizer, /*step_size=*/2, /*gamma=*/0.5);
  }

  void step(int batch, DataParallel* parallel) {
    optimizer->zero_grad(!loop.keeps_zeros);
    for (int k = 1; k < loop.micro_batches; ++k) net->loss(batch + k, k).backward();
    if (parallel != nullptr) {
      parallel->backward(net->loss(batch));
    } else {
      net->loss(batch).backward();
      average_plainly(*net);
    }
    if (loop.clips) nn::utils::clip_grad_norm_(net->distinct_parameters(), 0.1);
    parallel != nullptr ? parallel->step() : optimizer->step();
    scheduler->step();
  }
};

class Lossless : public ::testing::TestWithParam<Loop> {};

TEST_P(Lossless, EndsWithTheBitsOfPlainMpi) {
  Trainer ours(GetParam(), /*seed=*/rank());
  Trainer plain(GetParam(), /*seed=*/0);
  DataParallel parallel(*ours.net, *ours.optimizer, MPI_COMM_WORLD, GetParam().spec);
  for (int batch = 0; batch < 4; ++batch) {
    ours.step(batch, &parallel);
    plain.step(batch, nullptr);
    SCOPED_TRACE(batch);
    expect_same_bits(*ours.net, *plain.net);
    EXPECT_TRUE(is_same_on_all_ranks(ours.net->norm->running_var));
    if (rank() == 0)
      EXPECT_TRUE(have_same_bits(ours.net->norm->running_var, plain.net->norm->running_var));
  }
  EXPECT_FALSE(ours.net->never->weight.grad().defined());
  EXPECT_EQ(ours.net->conv->weight.grad().strides(), ours.net->conv->weight.strides());
  EXPECT_TRUE(ours.net->wide->weight.isfinite().all().item<bool>());
}

// NOLINTNEXTLINE(*-avoid-non-const-global-variables): GoogleTest defines them
INSTANTIATE_TEST_SUITE_P(
    Loops, Lossless,
    ::testing::Values(
        Loop{.name = "hhuff", .spec = "hhuff"},
        Loop{.name = "bf16", .spec = "hhuff", .dtype = torch::kBFloat16},
        Loop{.name = "f16", .dtype = torch::kHalf},
        Loop{.name = "f64", .spec = "none", .dtype = torch::kDouble},
        Loop{.name = "channels_last", .is_channels_last = true},
        Loop{.name = "zeros_and_clipping", .keeps_zeros = true, .clips = true},
        Loop{.name = "groups", .has_groups = true},
        Loop{.name = "accumulation", .micro_batches = 2},
        Loop{.name = "accumulation_in_zeros", .keeps_zeros = true, .micro_batches = 3}),
    [](const auto& test) { return test.param.name; });

TEST(Libtorch, BroadcastsTheBuffersAtTheStartAndOnRequest) {
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  net->norm->running_mean.fill_(rank() + 1);
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD);
  EXPECT_EQ(net->norm->running_mean[3].item<float>(), 1);
  net->norm->num_batches_tracked.fill_(rank() + 7);
  parallel.broadcast_buffers();
  EXPECT_EQ(net->norm->num_batches_tracked.item<int>(), 7);
}

TEST(Libtorch, AveragesWhatLaterHooksHaveMadeOfAGradient) {
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD);
  net->wide->bias.register_hook(
      [](const torch::Tensor& g) { return torch::full_like(g, 2 * rank()); });
  parallel.backward(net->loss(0));
  EXPECT_FLOAT_EQ(net->wide->bias.grad()[0].item<float>(), static_cast<float>(world() - 1));
}

TEST(Libtorch, AveragesSparseGradientsAsDenseOnes) {
  if (!device().is_cpu()) GTEST_SKIP();
  nn::Embedding table(nn::EmbeddingOptions(world(), 2).sparse(true));
  optim::SGD optimizer(table->parameters(), 0.1);
  DataParallel parallel(*table, optimizer, MPI_COMM_WORLD);
  parallel.backward(table(torch::tensor({rank()})).sum() * world());
  EXPECT_TRUE(torch::allclose(table->weight.grad(), torch::ones({world(), 2})));
}

TEST(Libtorch, TakesTheSameLineSearchOnAllRanks) {
  torch::manual_seed(0);
  nn::Linear line(4, 1);
  line->to(device());
  optim::LBFGS optimizer(line->parameters(), optim::LBFGSOptions().line_search_fn("strong_wolfe"));
  DataParallel parallel(*line, optimizer, MPI_COMM_WORLD);
  torch::manual_seed(1 + rank());
  const torch::Tensor x = torch::randn({32, 4}).to(device());
  const torch::Tensor first = parallel.step([&] {
    optimizer.zero_grad();
    torch::Tensor loss = (line(x) - rank()).square().mean();
    parallel.backward(loss);
    return loss;
  });
  EXPECT_TRUE(torch::allclose(first, plain_mean(first)));
  EXPECT_TRUE(torch::allclose(line->weight, plain_mean(line->weight.detach())));
  // The mean loss is least where the bias is near the mean of the ranks' targets.
  EXPECT_NEAR(line->bias.item<float>(), (world() - 1) / 2.0, 0.25);
}

TEST(Libtorch, AveragesPlainPassesInTheStep) {
  const Loop loop;
  Trainer ours(loop, 0);
  Trainer plain(loop, 0);
  DataParallel parallel(*ours.net, *ours.optimizer, MPI_COMM_WORLD, "hhuff");
  for (int batch = 0; batch < 6; ++batch) {
    for (Trainer* each : {&ours, &plain}) each->optimizer->zero_grad();
    if (batch % 3 == 0) {
      parallel.backward(ours.net->loss(batch, 1));
      plain.net->loss(batch, 1).backward();
      average_plainly(*plain.net);
    }
    const auto pass = [&](Net& net) {
      torch::Tensor loss = net.loss(batch);
      loss.backward();
      return loss;
    };
    if (batch % 2 == 0) pass(*ours.net);
    batch % 2 == 0 ? parallel.step() : parallel.step([&] { return pass(*ours.net); });
    pass(*plain.net);
    average_plainly(*plain.net);
    plain.optimizer->step();
    expect_same_bits(*ours.net, *plain.net);
  }
}

TEST(Libtorch, ExchangesNothingMoreForClippingOrAutogradGrad) {
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD);
  parallel.backward(net->loss(0));
  nn::utils::clip_grad_norm_(net->distinct_parameters(), 0.1);
  net->tied.mutable_grad() = net->tied.grad() / 3;
  torch::autograd::grad({net->loss(1)}, {net->wide->weight});
  parallel.step();
  EXPECT_EQ(parallel.stats().steps, 1);
}

TEST(Libtorch, AddsGradientsInSharedMemoryByDefault) {
  const char* const label = std::getenv("GRADWIRE_NODE");  // NOLINT(concurrency-mt-unsafe)
  MPI_Comm node = MPI_COMM_NULL;
  MPI_Comm_split(MPI_COMM_WORLD, label == nullptr ? 0 : std::stoi(label), 0, &node);
  const auto free_node = c10::make_scope_exit([&] { MPI_Comm_free(&node); });
  int ranks = 0;
  MPI_Comm_size(node, &ranks);
  if (ranks == 1) GTEST_SKIP();
  nn::Linear layer(512, 512);
  torch::optim::SGD optimizer(layer->parameters(), 0.1);
  {
    DataParallel parallel(*layer, optimizer, node);
    parallel.backward(layer->weight.sum());
    EXPECT_EQ(parallel.stats().algorithm, gradwire::mpi::Algorithm::shared_memory);
  }
  // The gradient outlives the object.
  EXPECT_TRUE(layer->weight.grad().equal(torch::ones({512, 512})));
  const auto address = std::bit_cast<std::uintptr_t>(layer->weight.grad().data_ptr());
  std::ifstream maps("/proc/self/maps");
  std::string permissions;
  for (std::string line; permissions.empty() && std::getline(maps, line);) {
    std::istringstream fields(line);
    std::uintptr_t begin = 0;
    std::uintptr_t end = 0;
    char dash = 0;
    fields >> std::hex >> begin >> dash >> end;
    if (begin <= address && address < end) fields >> permissions;
  }
  EXPECT_EQ(permissions, "rw-s");
}

TEST(Libtorch, StopsIfOnlyOneRankHasAFurtherPlainPass) {
  if (world() == 1) GTEST_SKIP();
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD);
  parallel.backward(net->loss(0));
  if (is_last_rank()) net->loss(1).backward();
  const std::string error = error_of([&] {
    parallel.step();
    take_step(*net, optimizer, parallel, 2);
  });
  EXPECT_THAT(error, HasSubstr("the number of calls of step"));
}

TEST(Libtorch, NamesTheDifferenceBetweenRanks) {
  if (world() == 1) GTEST_SKIP();
  const auto error_after = [](const std::function<void(Net&)>& change) {
    const auto net = Net::make();
    auto optimizer = sgd_for(*net);
    if (rank() == 1) change(*net);
    return error_of([&] { DataParallel(*net, optimizer, MPI_COMM_WORLD); });
  };
  EXPECT_THAT(error_after([](Net& net) { net.tied.requires_grad_(false); }),
              HasSubstr("`tied of shape (16, 16) in f32, not trained` on rank 1"));
  EXPECT_THAT(error_after([](Net& net) { net.never->to(torch::kDouble); }),
              HasSubstr("`never.weight of shape (16, 16) in f64` on rank 1"));
  EXPECT_THAT(error_after([](Net& net) { net.tied.set_data(net.tied.t()); }),
              HasSubstr("tied with strides [1, 16]"));
  EXPECT_THAT(error_after([](Net& net) { net.register_buffer("extra", torch::ones(2)); }),
              HasSubstr("extra"));
}

// --- failures ----------------------------------------------------------------------------------

TEST(Libtorch, ThrowsOnAllRanksIfOnePassThrowsAndGoesOn) {
  const Loop loop;
  Trainer ours(loop, 0);
  Trainer plain(loop, 0);
  DataParallel parallel(*ours.net, *ours.optimizer, MPI_COMM_WORLD, "hhuff");
  const bool is_culprit = rank() + 1 == world();
  const std::string prefix = "training step: rank " + std::to_string(world() - 1) + ": ";
  for (const torch::Tensor& weight : {ours.net->tied, ours.net->conv->weight}) {
    const unsigned hook = weight.register_hook(
        [&](const torch::Tensor& /*gradient*/) { TORCH_CHECK(!is_culprit, "out of memory"); });
    EXPECT_EQ(error_of([&] { parallel.backward(ours.net->loss(0)); }), prefix + "out of memory");
    weight.remove_hook(hook);
  }
  EXPECT_EQ(error_of([&] { parallel.backward(is_culprit ? torch::Tensor() : ours.net->loss(0)); }),
            prefix + "the loss is undefined");
  expect_same_bits(*ours.net, *plain.net);
  ours.step(1, &parallel);
  plain.step(1, nullptr);
  expect_same_bits(*ours.net, *plain.net);
}

TEST(Libtorch, ThrowsOnAllRanksIfALossyMethodMeetsANaN) {
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD, "dgc");
  const double factor = rank() + 1 == world() ? NAN : 1;
  EXPECT_THAT(error_of([&] { parallel.backward(net->loss(0) * factor); }), HasSubstr("nan"));
  take_step(*net, optimizer, parallel, 1);
  for (const torch::Tensor& weight : net->parameters())
    EXPECT_TRUE(weight.isfinite().all().item<bool>());
}

TEST(Libtorch, FollowsFreezingAndRefusesWhatItCannotFollow) {
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD, "dgc");
  const Warnings warnings;
  net->conv->weight.requires_grad_(false);
  take_step(*net, optimizer, parallel, 0);
  EXPECT_THAT(warnings.texts, IsEmpty());
  EXPECT_TRUE(have_same_bits(net->conv->weight, Net::make()->conv->weight));
  net->frozen.requires_grad_(true);
  EXPECT_THAT(error_of([&] { parallel.backward(net->loss(1)); }),
              HasSubstr("frozen was frozen when"));
}

// --- lossy methods -----------------------------------------------------------------------------

TEST(Libtorch, ResumesBitForBitAndLeavesTheGroupsAlone) {
  for (const bool has_groups : {false, true}) {
    const Loop loop{
        .spec = has_groups ? "powersgd" : "dgc(warmup=0)",
        .keeps_zeros = has_groups,
        .has_groups = has_groups,
    };
    Trainer first(loop, 0);
    DataParallel parallel(*first.net, *first.optimizer, MPI_COMM_WORLD, loop.spec);
    const optim::OptimizerOptions* const options = &first.optimizer->param_groups()[0].options();
    for (int batch = 0; batch < 2; ++batch) first.step(batch, &parallel);
    EXPECT_EQ(first.optimizer->param_groups().size(), has_groups ? 2 : 1);
    EXPECT_EQ(&first.optimizer->param_groups()[0].options(), options);

    std::stringstream model;
    std::stringstream optimizer;
    torch::save(first.net, model);
    torch::save(*first.optimizer, optimizer);
    Trainer second(loop, 1);
    DataParallel resumed(*second.net, *second.optimizer, MPI_COMM_WORLD, loop.spec);
    torch::load(second.net, model);
    torch::load(*second.optimizer, optimizer);
    resumed.load(parallel.save());
    // LibTorch cannot save a scheduler, so both start a new one.
    first.scheduler = std::make_unique<optim::StepLR>(*first.optimizer, 2, 0.5);
    for (int batch = 3; batch < 6; ++batch) {
      first.step(batch, &parallel);
      second.step(batch, &resumed);
    }
    expect_same_bits(*second.net, *first.net);
  }
}

TEST(Libtorch, GivesAllRanksTheSameWeightsWhenSgcResynchronizes) {
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD, "sgc(threshold=-1,resync=5)");
  for (int step = 1; step <= 5; ++step) {
    take_step(*net, optimizer, parallel, step);
    const torch::Tensor weight = net->wide->weight.detach();
    const bool is_equal = torch::allclose(plain_mean(weight), weight, 1e-6, 0);
    if (step > 3 && world() > 1) EXPECT_EQ(is_equal, step == 5);
  }
}

TEST(Libtorch, WarnsOfAnOptimizerThatItCannotAdapt) {
  const auto net = Net::make();
  optim::RMSprop optimizer(net->distinct_parameters(), optim::RMSpropOptions(1e-4).momentum(0.6));
  const Warnings warnings;
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD, "topk");
  for (int batch = 0; batch < 5; ++batch) take_step(*net, optimizer, parallel, batch);
  warnings.expect_only("the momentum of torch::optim::RMSprop delays them again");
}

TEST(Libtorch, StopsALossyLoopThatCallsTheOptimizerItself) {
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD, "dgc");
  // The first step creates the state, as loading it would.
  for (int batch = 0; batch < 2; ++batch) {
    parallel.backward(net->loss(batch));
    optimizer.step();
    optimizer.zero_grad();
  }
  for (int attempt = 0; attempt < 2; ++attempt) {
    EXPECT_THAT(error_of([&] { parallel.backward(net->loss(2)); }),
                HasSubstr("DataParallel::step"));
  }
  parallel.discard();
  take_step(*net, optimizer, parallel, 2);
}

TEST(Libtorch, RefusesATensorThatTheOptimizerGetsLater) {
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD);
  optimizer.add_param_group(std::vector{torch::ones(7, torch::requires_grad())});
  EXPECT_THAT(error_of([&] { parallel.backward(net->loss(0)); }),
              HasSubstr("a new tensor of shape [7]"));
}

/// tests/python/test_libtorch.py takes the same steps with `attach`, and compares the weights.
TEST(Libtorch, WritesTheWeightsOfLossyRuns) {
  const std::filesystem::path folder = variable("TEST_FOLDER");
  if (folder.empty()) GTEST_SKIP();
  std::ifstream runs(folder / "runs.txt");
  std::string spec;
  std::string kind;
  for (int number = 0; runs >> spec >> kind; ++number) {
    torch::manual_seed(0);
    const nn::Linear first(96, 200);  // It must draw its weights first.
    nn::ModuleList net(first, nn::Linear(200, 64));
    std::unique_ptr<optim::Optimizer> optimizer;
    if (kind == "adamw") {
      optimizer = std::make_unique<optim::AdamW>(net->parameters(),
                                                 optim::AdamWOptions(0.003).betas({0.9, 0.8}));
    } else {
      optimizer = std::make_unique<optim::SGD>(net->parameters(),
                                               optim::SGDOptions(0.1)
                                                   .momentum(0.9)
                                                   .weight_decay(0.01)
                                                   .dampening(kind == "dampened" ? 0.5 : 0)
                                                   .nesterov(kind == "nesterov"));
    }
    DataParallel parallel(*net, *optimizer, MPI_COMM_WORLD, spec);
    for (int step = 0; step < 20; ++step) {
      torch::manual_seed(1 + 100 * step + rank());
      torch::Tensor loss = torch::zeros({});
      for (const torch::Tensor& weight : net->parameters())
        loss = loss + (weight * torch::randn_like(weight)).sum() / 100;
      optimizer->zero_grad();
      parallel.backward(loss);
      parallel.step();
    }
    const torch::Tensor weights = nn::utils::parameters_to_vector(net->parameters());
    if (rank() != 0) continue;
    std::ofstream(folder / std::to_string(number), std::ios::binary)
        .write(static_cast<const char*>(weights.data_ptr()),
               static_cast<std::streamsize>(weights.nbytes()));
  }
}

/// tests/compatibility/training.py resumes a release's checkpoint with this. Recordings depend on
/// its model, gradients and optimizer.
TEST(Libtorch, ContinuesARecordedRun) {
  const std::filesystem::path folder = variable("TEST_RUN");
  if (folder.empty()) GTEST_SKIP();
  const auto noise = [](const torch::Tensor& like, int seed) {
    torch::Tensor x = torch::arange(like.numel()) + std::int64_t{7919} * (seed + 1);
    x = x * x % 65521;
    return ((x % 251 - 125) * (x % 127 + 1) / 16384).view_as(like);
  };
  nn::Linear net(64, 64);
  for (const torch::Tensor& weight : net->parameters()) weight.detach().copy_(noise(weight, 100));
  optim::SGD optimizer(net->parameters(), optim::SGDOptions(0.1).momentum(0.9).weight_decay(0.01));
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD, variable("TEST_SPEC"));
  const std::string path = folder / ("rank-" + std::to_string(rank()));
  const int first = std::stoi(variable("TEST_FIRST_STEP"));
  if (first > 0) {
    torch::load(net, path + ".model");
    torch::load(optimizer, path + ".optimizer");
    torch::Tensor state;
    torch::load(state, path + ".state");
    parallel.load({state.data_ptr<std::uint8_t>(), state.nbytes()});
  }
  for (int step = first; step < std::stoi(variable("TEST_END_STEP")); ++step) {
    torch::Tensor loss = torch::zeros({});
    for (const torch::Tensor& weight : net->parameters())
      loss = loss + (weight * noise(weight, 10 * step + rank())).sum();
    optimizer.zero_grad();
    parallel.backward(loss);
    parallel.step();
  }
  torch::save(net, path + ".model");
  torch::save(optimizer, path + ".optimizer");
  std::vector<std::uint8_t> state = parallel.save();
  torch::save(torch::from_blob(state.data(), std::ssize(state), torch::kByte), path + ".state");
  const torch::Tensor weights = nn::utils::parameters_to_vector(net->parameters());
  std::ofstream(path + ".weights", std::ios::binary)
      .write(static_cast<const char*>(weights.data_ptr()),
             static_cast<std::streamsize>(weights.nbytes()));
}

// --- its life ----------------------------------------------------------------------------------

TEST(Libtorch, RemovesItsHooksAndLeavesValidGradients) {
  const auto net = Net::make();
  const auto plain = Net::make();
  auto optimizer = sgd_for(*net);
  const auto accumulator = torch::autograd::impl::grad_accumulator(net->tied);
  DataParallel(*net, optimizer, MPI_COMM_WORLD).backward(net->loss(0));
  plain->loss(0).backward();
  average_plainly(*plain);
  for (const auto& each : {net, plain}) each->loss(1).backward();
  expect_same_bits(*net, *plain);
  EXPECT_TRUE(accumulator->pre_hooks().empty());
  EXPECT_TRUE(accumulator->post_hooks().empty());
}

TEST(Libtorch, SaysOnceThatItCannotOverlapWithoutThreads) {
  if (variable("TEST_THREAD_LEVEL") != "single") GTEST_SKIP();
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  const Warnings warnings;
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD);
  for (int batch = 0; batch < 2; ++batch) take_step(*net, optimizer, parallel, batch);
  warnings.expect_only("MPI_THREAD_MULTIPLE");
}

/// These count the running calls of MPI_Iprobe, and those that have met another one.
std::atomic<int>& running_probes() {
  static std::atomic<int> count;
  return count;
}
std::atomic<int>& concurrent_probes() {
  static std::atomic<int> count;
  return count;
}

/// It is here because the tests in tests/mpi run under MPI_THREAD_MULTIPLE.
TEST(Libtorch, LetsTwoAveragersTakeTurnsAtMpi) {
  using gradwire::mpi::GradientAverager;
  const std::vector<gradwire::mpi::ParameterInfo> model{
      {.name = "first", .shape = {1U << 19U}},
      {.name = "second", .shape = {1U << 20U}},
  };
  std::array averagers{
      GradientAverager(MPI_COMM_WORLD, "none", model),
      GradientAverager(MPI_COMM_WORLD, "none", model),
  };
  std::vector buffers(2, std::vector<float>(3U << 19U, 1));
  for (int step = 0; step < 3; ++step) {
    for (std::size_t k = 0; k < 2; ++k) averagers[k].begin(buffers[k]);
    for (const std::size_t parameter : {1, 0})
      for (GradientAverager& averager : averagers) averager.ready(parameter);
    for (GradientAverager& averager : averagers) averager.finish();
  }
  EXPECT_EQ(concurrent_probes(), 0);
  EXPECT_FLOAT_EQ(buffers[1].back(), 1);
}

}  // namespace

// NOLINTNEXTLINE(readability-identifier-naming): MPI's profiling interface lets a program wrap it
extern "C" int MPI_Iprobe(int source, int tag, MPI_Comm comm, int* flag, MPI_Status* status) {
  if (++running_probes() > 1) ++concurrent_probes();
  const int code = PMPI_Iprobe(source, tag, comm, flag, status);
  --running_probes();
  return code;
}

// NOLINTNEXTLINE(bugprone-exception-escape): that fails the test
int main(int argc, char** argv) {
  ::testing::InitGoogleTest(&argc, argv);
  const bool is_single = variable("TEST_THREAD_LEVEL") == "single";
  int provided = 0;
  MPI_Init_thread(&argc, &argv, is_single ? MPI_THREAD_SINGLE : MPI_THREAD_SERIALIZED, &provided);
  torch::set_num_threads(1);
  const int failed = RUN_ALL_TESTS();

  // This one outlives MPI, and must then refuse a step and end quietly.
  const auto net = Net::make();
  auto optimizer = sgd_for(*net);
  DataParallel parallel(*net, optimizer, MPI_COMM_WORLD, "dgc");
  take_step(*net, optimizer, parallel, 0);
  const torch::Tensor loss = net->loss(1);
  MPI_Finalize();
  return error_of([&] { parallel.backward(loss); }).ends_with("after MPI_Finalize") ? failed : 1;
}
