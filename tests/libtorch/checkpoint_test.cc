// What DataParallel's checkpoints hold, and which programs can load them.
#include <fstream>
#include <random>
#include <sstream>

#include "testing.h"

namespace libtorch_testing {
namespace {

namespace fs = std::filesystem;
using gradwire::mpi::RankState;
using torch::Tensor;

nn::Sequential layers(std::int64_t width = 64, double dropout = 0.3) {
  nn::Sequential model(nn::Linear(32, width), nn::BatchNorm1d(width), nn::Dropout(dropout),
                       nn::Linear(width, 32));
  model->to(device());
  return model;
}

Tensor random_batch() { return torch::randn({8, 32}).to(device()); }

Tensor weights_of(const nn::Module& model) {
  return nn::utils::parameters_to_vector(model.parameters()).detach();
}

void train_step(nn::Sequential& model, optim::Optimizer& optimizer, DataParallel& parallel) {
  const Tensor x = random_batch();
  optimizer.zero_grad();
  parallel.backward(torch::mse_loss(model->forward(x), x.flip(1)));
  parallel.step();
}

/// Each job has another seed, so all that it draws must come from the checkpoint.
Tensor scheduled_job(const fs::path& folder, const char* spec, int first, int end) {
  torch::manual_seed(100 * first + rank());
  std::mt19937 sampler(static_cast<unsigned>(100 * first + rank()));
  const RankState of_sampler{
      .name = "sampler",
      .save = [&] { return (std::ostringstream() << sampler).str(); },
      .load = [&](const std::string& text) { std::istringstream(text) >> sampler; },
  };
  nn::Sequential model = layers();
  optim::SGD optimizer(model->parameters(), optim::SGDOptions(0.1).momentum(0.9));
  optim::StepLR decay(optimizer, 5, 0.5);
  optim::ReduceLROnPlateauScheduler plateau(optimizer, decltype(plateau)::min, 0.9F, 3);
  DataParallel parallel({model, optimizer, decay, plateau, of_sampler}, MPI_COMM_WORLD, spec);
  EXPECT_EQ(parallel.load_checkpoint(folder).value_or(0), first);
  for (int step = first; step < end; ++step) {
    const Tensor x = random_batch() * static_cast<double>(1 + sampler() % 3);
    optimizer.zero_grad();
    parallel.backward(torch::mse_loss(model->forward(x), x.flip(1)));
    parallel.step();
    decay.step();
    plateau.step(static_cast<float>(step));
  }
  parallel.save_checkpoint(folder, static_cast<std::uint64_t>(end));
  return weights_of(*model);
}

/// The two networks have equal names and shapes.
Tensor adversarial_job(const fs::path& folder, const char* spec, int first, int end) {
  torch::manual_seed(100 * first + rank());
  nn::Sequential generator = layers();
  nn::Sequential critic = layers();
  optim::Adam of_generator(generator->parameters());
  optim::RMSprop of_critic(critic->parameters(), optim::RMSpropOptions(1e-3).centered(true));
  DataParallel generators({generator, of_generator}, MPI_COMM_WORLD, spec);
  int next_sample = rank();
  const RankState position{
      .name = "position",
      .save = [&] { return std::to_string(next_sample); },
      .load = [&](const std::string& text) { next_sample = std::stoi(text); },
  };
  DataParallel critics({critic, of_critic, position}, MPI_COMM_WORLD, spec);
  const DataParallel::Named both{{"generator", &generators}, {"critic", &critics}};
  const std::uint64_t step = DataParallel::load_checkpoint(folder, both).value_or(0);
  EXPECT_EQ(step, first);
  for (int batch = first; batch < end; ++batch) {
    const Tensor fake = generator->forward(random_batch() + (next_sample += world()) % 5);
    of_critic.zero_grad();
    critics.backward(
        (critic->forward(fake.detach()) - critic->forward(random_batch())).square().mean());
    critics.step();
    of_generator.zero_grad();
    generators.backward(critic->forward(fake).square().mean());
    generators.step();
  }
  DataParallel::save_checkpoint(folder, both, static_cast<std::uint64_t>(end));
  return torch::cat({weights_of(*generator), weights_of(*critic)});
}

TEST_F(Checkpoints, GiveFourJobsTheBitsOfOne) {
  const Warnings ignored;
  int run = 0;
  for (const auto job : {scheduled_job, adversarial_job}) {
    for (const char* const spec : {"hhuff", "dgc(warmup=4)"}) {
      const fs::path parts = folder() / std::to_string(++run);
      for (const int first : {0, 3, 6}) job(parts, spec, first, first + 3);
      const Tensor expected = job(parts.string() + "-whole", spec, 0, 12);
      EXPECT_TRUE(have_same_bits(job(parts, spec, 9, 12), expected)) << run;
    }
  }
}

TEST_F(Checkpoints, LoadWithoutAnOptimizerAndInAnotherPrecision) {
  const Tensor saved = scheduled_job(folder(), "dgc", 0, 2);
  nn::Sequential model = layers();
  model->to(torch::kDouble);
  const Warnings warnings;
  EXPECT_EQ(DataParallel({model}, MPI_COMM_WORLD).load_checkpoint(folder()), 2);
  EXPECT_TRUE(have_same_bits(weights_of(*model), saved.to(torch::kDouble)));
  warnings.expect_only("the checkpoint is of 'dgc'; 'auto' starts afresh, without residuals");
}

TEST_F(Checkpoints, KeepTheStatesAndRatesOfLayersThatAreStillTrained) {
  nn::Sequential model = layers();
  const std::vector<Tensor> first = model[0]->parameters();
  const std::vector<Tensor> last = model[3]->parameters();
  const auto moment = [&](const optim::Optimizer& own) {
    return gradwire::mpi::detail::state_of<optim::AdamParamState>(own, last[0])->exp_avg();
  };
  for (const Tensor& weight : first) weight.requires_grad_(false);
  optim::Adam early(last, 0.25);
  DataParallel before({model, early}, MPI_COMM_WORLD, "topk");
  train_step(model, early, before);
  before.save_checkpoint(folder());

  for (const Tensor& weight : first) weight.requires_grad_(true);
  optim::Adam late({optim::OptimizerParamGroup(first), optim::OptimizerParamGroup(last)}, 0.5);
  DataParallel after({model, late}, MPI_COMM_WORLD, "topk");
  const Warnings warnings;
  after.load_checkpoint(folder());
  EXPECT_THAT(warnings.texts, IsEmpty());
  EXPECT_EQ(late.state().size(), last.size());
  EXPECT_TRUE(have_same_bits(moment(late), moment(early)));
  EXPECT_EQ(late.param_groups()[0].options().get_lr(), 0.5);
  EXPECT_EQ(late.param_groups()[1].options().get_lr(), 0.25);
  train_step(model, late, after);
  after.save_checkpoint(folder());
}

TEST_F(Checkpoints, OfAModelMayBeReplacedByItsOtherObjectButNotByATwin) {
  nn::Sequential model = layers();
  nn::Sequential twin = layers();
  DataParallel first_phase({model}, MPI_COMM_WORLD);
  DataParallel second_phase({model}, MPI_COMM_WORLD);
  DataParallel twins({twin}, MPI_COMM_WORLD);
  first_phase.save_checkpoint(folder(), 1);
  second_phase.save_checkpoint(folder(), 2);
  EXPECT_THAT(error_of([&] { twins.save_checkpoint(folder(), 3); }), HasSubstr("another object"));
  EXPECT_EQ(first_phase.load_checkpoint(folder()), 2);
}

TEST_F(Checkpoints, NameWhatDoesNotFitAndChangeNothing) {
  scheduled_job(folder(), "hhuff", 0, 1);
  const auto refusal = [&](nn::Sequential model) {
    optim::Adam optimizer(model->parameters());
    DataParallel parallel({model, optimizer}, MPI_COMM_WORLD);
    const Tensor before = weights_of(*model);
    std::string message = error_of([&] { parallel.load_checkpoint(folder()); });
    EXPECT_TRUE(have_same_bits(weights_of(*model), before));
    return message;
  };
  EXPECT_THAT(refusal(layers(16)),
              HasSubstr("'0.weight' has the shape (16, 32), but was saved with (64, 32)"));
  EXPECT_THAT(refusal(layers()),
              HasSubstr("has torch::optim::SGD, where this program has torch::optim::Adam"));
  nn::Sequential deeper = layers();
  deeper->push_back(nn::Linear(32, 2));
  deeper->to(device());
  EXPECT_THAT(refusal(deeper), HasSubstr("the checkpoint has no '4.weight'"));

  nn::Sequential backbone(nn::Linear(32, 64));
  backbone->to(device());
  const Warnings warnings;
  DataParallel({backbone}, MPI_COMM_WORLD).load_checkpoint(folder());
  warnings.expect_only("tensors that this object lacks, such as '1.bias'");
}

TEST_F(Checkpoints, AreSavedByTheLastActiveRankAndJoinCopiesSchedulers) {
  for (const char* const spec : {"hhuff", "dgc(warmup=0)"}) {
    nn::Sequential model = layers();
    optim::SGD optimizer(model->parameters(), optim::SGDOptions(0.1).momentum(0.9));
    optim::StepLR decay(optimizer, 4, 0.5);
    DataParallel parallel({model, optimizer, decay}, MPI_COMM_WORLD, spec);
    for (int step = 1; step <= (is_last_rank() ? 3 : 1); ++step) {
      train_step(model, optimizer, parallel);
      decay.step();
      if (step == 3) {  // This batch is skipped.
        optimizer.zero_grad();
        parallel.backward(model->forward(random_batch()).square().mean());
        optimizer.zero_grad();
      }
      if (step > 1) parallel.save_checkpoint(folder() / spec, static_cast<std::uint64_t>(step));
    }
    parallel.join();
    const auto go_on = [&] {
      for (int step = 0; step < 3; ++step) train_step(model, optimizer, parallel), decay.step();
      return weights_of(*model);
    };
    const Tensor expected = go_on();
    EXPECT_TRUE(is_same_on_all_ranks(expected));
    EXPECT_EQ(optimizer.param_groups()[0].options().get_lr(), 0.05);
    EXPECT_EQ(parallel.load_checkpoint(folder() / spec), 3);
    EXPECT_TRUE(have_same_bits(go_on(), expected)) << spec;
  }
}

/// tests/python/test_libtorch.py also opens this folder, if it names one.
TEST_F(Checkpoints, HoldTensorsOfAnyLayoutAndType) {
  if (!device().is_cpu()) GTEST_SKIP();
  const auto make = [](std::int64_t value) {
    auto model = std::make_shared<nn::Module>();
    const Tensor tied = torch::arange(24.0).view({1, 2, 3, 4}).mul(value);
    model->register_parameter("tied", tied.contiguous(torch::MemoryFormat::ChannelsLast));
    model->register_module("head", std::make_shared<nn::Module>())
        ->register_parameter("tied", model->parameters()[0]);
    model->register_buffer("expanded", torch::full({1}, value).expand({5}));
    model->register_buffer("sparse", (torch::eye(3) * value).to_sparse());
    model->register_buffer("empty", torch::empty({0, 2}));
    for (const c10::ScalarType type : {
             torch::kByte,
             torch::kChar,
             torch::kShort,
             torch::kInt,
             torch::kHalf,
             torch::kDouble,
             torch::kBool,
             torch::kBFloat16,
             torch::kComplexFloat,
             torch::kComplexDouble,
             torch::kFloat8_e5m2,
             torch::kFloat8_e4m3fn,
             torch::kFloat8_e5m2fnuz,
             torch::kFloat8_e4m3fnuz,
             torch::kFloat8_e8m0fnu,
             torch::kUInt16,
             torch::kUInt32,
             torch::kUInt64,
         })
      model->register_buffer(std::string(c10::getDtypeNames(type).first),
                             torch::full({2}, value).to(type));
    return model;
  };
  const fs::path place = variable("TEST_TYPES_CHECKPOINT", folder().c_str());
  const auto saved = make(2);
  const auto loaded = make(0);
  DataParallel({*saved}, MPI_COMM_WORLD).save_checkpoint(place);
  DataParallel({*loaded}, MPI_COMM_WORLD).load_checkpoint(place);
  EXPECT_TRUE(have_same_bits(loaded->parameters()[0], saved->parameters()[0]));
  EXPECT_EQ(loaded->parameters()[0].strides(), saved->parameters()[0].strides());
  for (const auto& buffer : saved->named_buffers())
    EXPECT_TRUE(
        have_same_bits(loaded->named_buffers()[buffer.key()].to_dense(), buffer->to_dense()))
        << buffer.key();
}

/// These are the values of `noise` in tests/compatibility/scenarios.py.
Tensor noise(const Tensor& like, int seed) {
  Tensor x = torch::arange(like.numel()) + std::int64_t{7919} * (seed + 1);
  x = x * x % 65521;
  return ((x % 251 - 125) * (x % 127 + 1) / 16384).view_as(like);
}

/// A checkpoint holds an optimizer of the program's own as LibTorch's archive.
struct OpaqueSgd : optim::SGD {
  using SGD::SGD;
};

TEST_F(Checkpoints, RefuseABufferOfAnotherShapeUnlessItIsEmpty) {
  const auto make = [](std::int64_t length) {
    nn::Linear model(2, 2);
    model->register_buffer("mask", torch::ones({length, length}));
    model->to(device());
    return model;
  };
  nn::Linear saved = make(4);
  nn::Linear larger = make(8);
  nn::Linear lazy = make(0);
  DataParallel({saved}, MPI_COMM_WORLD).save_checkpoint(folder());
  EXPECT_THAT(error_of([&] { DataParallel({larger}, MPI_COMM_WORLD).load_checkpoint(folder()); }),
              HasSubstr("'mask' has the shape (8, 8), but was saved with (4, 4)"));
  DataParallel({lazy}, MPI_COMM_WORLD).load_checkpoint(folder());
  EXPECT_TRUE(have_same_bits(lazy->buffers()[0], saved->buffers()[0]));
}

/// It saves as LibTorch's base class does.
struct ForgetfulSgd : optim::SGD {
  using SGD::SGD;
  void save(torch::serialize::OutputArchive& /*archive*/) const override {}
  void load(torch::serialize::InputArchive& /*archive*/) override {}
};

TEST_F(Checkpoints, RefuseAnOptimizerThatSavesNothingOnlyIfItHasAState) {
  nn::Sequential model = layers();
  ForgetfulSgd optimizer(model->parameters(), optim::SGDOptions(0.1).momentum(0.9));
  DataParallel parallel({model, optimizer}, MPI_COMM_WORLD);
  parallel.save_checkpoint(folder(), 1);
  train_step(model, optimizer, parallel);
  EXPECT_THAT(error_of([&] { parallel.save_checkpoint(folder(), 2); }),
              HasSubstr("has a state, but saves nothing"));
  EXPECT_EQ(parallel.load_checkpoint(folder()), 1);
}

TEST_F(Checkpoints, GiveAnOptimizerItsStateBackIfALaterPartThrows) {
  nn::Sequential model = layers();
  OpaqueSgd optimizer(model->parameters(), optim::SGDOptions(0.1).momentum(0.9));
  const RankState epoch{
      .name = "epoch",
      .save = [] { return is_last_rank() ? "epoch 3" : "3"; },
      .load = [](const std::string& text) { (void)std::stoi(text); },
  };
  DataParallel parallel({model, optimizer, epoch}, MPI_COMM_WORLD);
  const auto state = [&] {
    const auto* own =
        gradwire::mpi::detail::state_of<optim::SGDParamState>(optimizer, model->parameters()[0]);
    return torch::cat({weights_of(*model), own->momentum_buffer().flatten()});
  };
  train_step(model, optimizer, parallel);
  parallel.save_checkpoint(folder());
  train_step(model, optimizer, parallel);
  const Tensor before = state();
  const Tensor generator = at::globalContext().defaultGenerator(torch::kCPU).get_state();
  EXPECT_THAT(error_of([&] { parallel.load_checkpoint(folder()); }), HasSubstr("stoi"));
  EXPECT_TRUE(have_same_bits(state(), before));
  EXPECT_TRUE(at::globalContext().defaultGenerator(torch::kCPU).get_state().equal(generator));
}

/// tests/compatibility/training.py resumes a release's checkpoint with this, and recordings depend
/// on all of it. Each saved part reaches the final values, and starts otherwise in a resumed job.
TEST(Recorded, NamedObjectsTrainUntilAStepAndSave) {
  const fs::path folder = variable("TEST_CHECKPOINT");
  if (folder.empty()) GTEST_SKIP();
  const std::string spec = variable("TEST_SPEC");
  const int first = std::stoi(variable("TEST_FIRST_STEP"));
  const int end = std::stoi(variable("TEST_END_STEP"));

  // The first two objects have equal names and shapes.
  nn::Linear generator(64, 64);
  nn::Linear critic(64, 64);
  nn::Module extras;
  for (const char* const name : {"adamw", "rmsprop", "adagrad", "opaque"})
    extras.register_parameter(name, torch::empty({16}));
  const std::vector<Tensor> small = extras.parameters();
  extras.register_module("head", std::make_shared<nn::Module>())
      ->register_parameter("tied", small[0]);
  const Tensor count = extras.register_buffer("count", torch::zeros({}, torch::kLong));
  const Tensor sparse = extras.register_buffer("sparse", (torch::eye(3) * (first + 1)).to_sparse());
  const std::array weights{generator->parameters(), critic->parameters(), small};
  int seed = 100 * (first + 1);
  for (const std::vector<Tensor>& own : weights)
    for (const Tensor& weight : own) weight.detach().copy_(noise(weight, ++seed));

  optim::SGD sgd(weights[0], optim::SGDOptions(0.1).momentum(0.9).weight_decay(0.01));
  optim::Adam adam(weights[1], optim::AdamOptions(0.05));
  optim::AdamW adamw({small[0]}, optim::AdamWOptions(0.05).amsgrad(true));
  optim::RMSprop rmsprop({small[1]}, optim::RMSpropOptions(0.01).momentum(0.5).centered(true));
  optim::Adagrad adagrad({small[2]}, optim::AdagradOptions(0.5).lr_decay(0.1));
  OpaqueSgd opaque({small[3]}, optim::SGDOptions(0.1).momentum(0.9));
  optim::StepLR decay(sgd, 5, 0.5);
  optim::ReduceLROnPlateauScheduler plateau(adam, decltype(plateau)::min, 0.5F, 3);
  torch::manual_seed(100 * first + rank());
  int next_sample = rank();
  const RankState position{
      .name = "position",
      .save = [&] { return std::to_string(next_sample); },
      .load = [&](const std::string& text) { next_sample = std::stoi(text); },
  };

  DataParallel generators({generator, sgd, decay}, MPI_COMM_WORLD, spec);
  DataParallel critics({critic, adam, plateau, position}, MPI_COMM_WORLD, spec);
  DataParallel others({extras, adamw, rmsprop, adagrad, opaque}, MPI_COMM_WORLD, "hhuff");
  const DataParallel::Named all{
      {"generator", &generators},
      {"critic", &critics},
      {"extras", &others},
  };
  ASSERT_EQ(DataParallel::load_checkpoint(folder, all).value_or(0), first);
  for (int step = first; step < end; ++step) {
    for (std::size_t k = 0; k < all.size(); ++k) {
      // The gradients do not depend on the weights, so differences in rounding cannot grow.
      Tensor loss = torch::zeros({});
      for (const Tensor& weight : weights.at(k)) {
        weight.mutable_grad().reset();
        loss = loss + (weight * noise(weight, next_sample += 10)).sum();
      }
      all[k].second->backward(loss * torch::randint(1, 5, {}));
      all[k].second->step();
    }
    decay.step();
    plateau.step(static_cast<float>(step + 1));
    count.add_(1);
  }
  DataParallel::save_checkpoint(folder, all, static_cast<std::uint64_t>(end));

  std::vector<Tensor> values{count.view(1).to(torch::kFloat), sparse.to_dense().view(-1)};
  for (const std::vector<Tensor>& own : weights)
    values.push_back(nn::utils::parameters_to_vector(own).detach());
  const Tensor flat = torch::cat(values);
  EXPECT_TRUE(is_same_on_all_ranks(flat));
  if (rank() != 0) return;
  std::ofstream(folder.string() + ".weights", std::ios::binary)
      .write(static_cast<const char*>(flat.data_ptr()),
             static_cast<std::streamsize>(flat.nbytes()));
}

}  // namespace
}  // namespace libtorch_testing
