// A training loop on GradientAverager, whose checkpoints training.py records and resumes:
//
//   averager_run FOLDER SPEC sgd|momentum|adam FIRST_STEP END_STEP states|checkpoint|named
//
// It loads FOLDER unless it starts at step 0, and saves there at the end: files with each rank's
// state, a checkpoint folder, or one of two named averagers. Recordings depend on its model,
// gradients and optimizers.
#include <cmath>
#include <cstring>
#include <filesystem>
#include <fstream>
#include <iostream>
#include <iterator>

#include "gradwire/averager.h"

namespace {

namespace mpi = gradwire::mpi;
using Values = std::vector<float>;

constexpr std::size_t kWidth = 64;
constexpr std::size_t kMatrix = kWidth * kWidth;
constexpr std::size_t kSize = kMatrix + kWidth + 16 * kWidth;
constexpr std::size_t kBytes = kSize * sizeof(float);

/// These are the values of `noise` in scenarios.py.
Values noise(int seed) {
  Values values(kSize);
  std::int64_t at = std::int64_t{7919} * (seed + 1);
  for (float& value : values) {
    const std::int64_t x = at * at % 65521;
    value = static_cast<float>((x % 251 - 125) * (x % 127 + 1)) / 16384;
    ++at;
  }
  return values;
}

template <typename T>
void write(const std::string& path, const std::vector<T>& values) {
  std::ofstream file(path, std::ios::binary);
  file.write(reinterpret_cast<const char*>(values.data()),
             std::ssize(std::as_bytes(std::span(values))));
  if (!file.flush()) throw std::runtime_error("cannot write " + path);
}

template <typename T>
std::vector<T> read(const std::string& path) {
  std::vector<T> values(std::filesystem::file_size(path) / sizeof(T));
  std::ifstream file(path, std::ios::binary);
  file.read(reinterpret_cast<char*>(values.data()), std::ssize(std::as_bytes(std::span(values))));
  if (!file) throw std::runtime_error("cannot read " + path);
  return values;
}

struct Model {
  Values weights = noise(100);
  Values velocity = Values(kSize);
  Values squares = Values(kSize);

  void apply(const mpi::SgdSettings& sgd, std::size_t i, float mean) {
    const auto gain = static_cast<float>(1 - sgd.dampening);
    const float direct = sgd.mean_is_velocity ? mean : 0;
    const float gradient = mean - direct + 0.01F * weights[i];
    velocity[i] = static_cast<float>(sgd.momentum) * velocity[i] + gain * gradient;
    weights[i] -= 0.1F * (velocity[i] + gain * direct);
  }

  void apply(const mpi::AdamSettings& adam, std::size_t i, float mean, int step) {
    velocity[i] = static_cast<float>(std::lerp(mean, velocity[i], adam.beta1));
    squares[i] = static_cast<float>(std::lerp(mean * mean, squares[i], adam.beta2));
    const double first = velocity[i] / (1 - std::pow(adam.beta1, step + 1));
    const double second = squares[i] / (1 - std::pow(adam.beta2, step + 1));
    weights[i] -= static_cast<float>(0.05 * first / (std::sqrt(second) + 1e-8));
  }
};

int own_rank() {
  int rank = 0;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  return rank;
}

void save_states(const std::string& folder, const Model& model, mpi::GradientAverager& averager) {
  const std::string path = folder + "/rank-" + std::to_string(own_rank());
  write(path + ".weights", model.weights);
  write(path + ".velocity", model.velocity);
  write(path + ".squares", model.squares);
  write(path + ".state", averager.save());
}

void load_states(const std::string& folder, Model& model, mpi::GradientAverager& averager) {
  const std::string path = folder + "/rank-" + std::to_string(own_rank());
  model.weights = read<float>(path + ".weights");
  model.velocity = read<float>(path + ".velocity");
  model.squares = read<float>(path + ".squares");
  averager.load(read<std::uint8_t>(path + ".state"));
}

std::vector<std::uint8_t> pack(const Model& model) {
  std::vector<std::uint8_t> bytes(3 * kBytes);
  std::memcpy(bytes.data(), model.weights.data(), kBytes);
  std::memcpy(&bytes[kBytes], model.velocity.data(), kBytes);
  std::memcpy(&bytes[2 * kBytes], model.squares.data(), kBytes);
  return bytes;
}

Model unpack(const std::vector<std::uint8_t>& bytes) {
  if (bytes.size() != 3 * kBytes) throw std::runtime_error("the checkpoint lacks a model");
  Model model;
  std::memcpy(model.weights.data(), bytes.data(), kBytes);
  std::memcpy(model.velocity.data(), &bytes[kBytes], kBytes);
  std::memcpy(model.squares.data(), &bytes[2 * kBytes], kBytes);
  return model;
}

void save_checkpoint(const std::string& folder, const Model& model,
                     mpi::GradientAverager& averager) {
  averager.save_checkpoint(folder + "/checkpoint", pack(model));
  if (own_rank() == 0) write(folder + "/checkpoint.weights", model.weights);
}

void load_checkpoint(const std::string& folder, Model& model, mpi::GradientAverager& averager) {
  const auto bytes = averager.load_checkpoint(folder + "/checkpoint");
  if (!bytes) throw std::runtime_error("no checkpoint in " + folder);
  model = unpack(*bytes);
}

std::vector<mpi::ParameterInfo> list_parameters() {
  return {
      {.name = "first.weight", .shape = {kWidth, kWidth}},
      {.name = "first.bias", .shape = {kWidth}},
      {.name = "second.weight", .shape = {16, kWidth}},
  };
}

struct Job {
  std::string folder;
  std::string spec;
  std::string optimizer;
  int first = 0;
  int end = 0;
};

mpi::GradientAverager make_averager(const Job& job) {
  mpi::GradientAverager averager(MPI_COMM_WORLD, job.spec, list_parameters());
  if (job.optimizer == "adam") {
    averager.set_optimizer(mpi::AdamSettings{});
  } else {
    averager.set_optimizer(mpi::SgdSettings{.momentum = job.optimizer == "momentum" ? 0.9 : 0});
  }
  return averager;
}

void take_step(const Job& job, int step, Values mean, Model& model,
               mpi::GradientAverager& averager) {
  const std::vector<mpi::ParameterInfo> parameters = list_parameters();
  averager.average(mean);
  for (std::size_t p = 0; p < parameters.size(); ++p) {
    const std::size_t begin = averager.offset(p) / sizeof(float);
    std::size_t size = 1;
    for (const std::uint64_t length : parameters[p].shape) size *= length;
    if (job.optimizer == "adam") {
      const mpi::AdamSettings adam = averager.adam(p);
      for (std::size_t i = begin; i < begin + size; ++i) model.apply(adam, i, mean[i], step);
    } else {
      const mpi::SgdSettings sgd = averager.sgd(p);
      for (std::size_t i = begin; i < begin + size; ++i) model.apply(sgd, i, mean[i]);
    }
  }
}

void train(const Job& job, bool has_checkpoint) {
  mpi::GradientAverager averager = make_averager(job);
  Model model;
  if (job.first > 0) (has_checkpoint ? load_checkpoint : load_states)(job.folder, model, averager);
  for (int step = job.first; step < job.end; ++step)
    take_step(job, step, noise(10 * step + own_rank()), model, averager);
  (has_checkpoint ? save_checkpoint : save_states)(job.folder, model, averager);
}

/// Two models share the checkpoint, and a RankState chooses their gradients.
void train_named(const Job& job) {
  mpi::GradientAverager generators = make_averager(job);
  mpi::GradientAverager critics = make_averager(job);
  int next_sample = own_rank();
  critics.add_rank_state({
      .name = "position",
      .save = [&] { return std::to_string(next_sample); },
      .load = [&](const std::string& text) { next_sample = std::stoi(text); },
  });
  std::vector<std::uint8_t> of_generator = pack({});
  std::vector<std::uint8_t> of_critic = pack({});
  const std::vector<mpi::NamedAverager> both = {
      {.name = "generator", .averager = &generators, .model = &of_generator},
      {.name = "critic", .averager = &critics, .model = &of_critic},
  };
  if (mpi::load_checkpoint(job.folder + "/checkpoint", both) != (job.first > 0))
    throw std::runtime_error("the first step does not fit " + job.folder);

  Model generator = unpack(of_generator);
  Model critic = unpack(of_critic);
  for (int step = job.first; step < job.end; ++step) {
    take_step(job, step, noise(next_sample += 10), generator, generators);
    take_step(job, step, noise(next_sample += 10), critic, critics);
  }
  of_generator = pack(generator);
  of_critic = pack(critic);
  mpi::save_checkpoint(job.folder + "/checkpoint", both);
  if (own_rank() != 0) return;
  write(job.folder + "/generator.weights", generator.weights);
  write(job.folder + "/critic.weights", critic.weights);
}

}  // namespace

int main(int argc, char** argv) {
  MPI_Init(&argc, &argv);
  try {
    const std::vector<std::string> words(argv, std::next(argv, argc));
    const Job job{
        .folder = words.at(1),
        .spec = words.at(2),
        .optimizer = words.at(3),
        .first = std::stoi(words.at(4)),
        .end = std::stoi(words.at(5)),
    };
    words.at(6) == "named" ? train_named(job) : train(job, words.at(6) == "checkpoint");
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    MPI_Abort(MPI_COMM_WORLD, 1);
  }
  MPI_Finalize();
}
