// A training loop on GradientAverager, whose checkpoints training.py records and resumes:
//
//   averager_run FOLDER SPEC sgd|momentum|adam FIRST_STEP END_STEP states|checkpoint
//
// It loads FOLDER unless it starts at step 0, and saves there at the end: either files with each
// rank's state, or a checkpoint folder. Recordings depend on its model, gradients and optimizers.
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

void save_checkpoint(const std::string& folder, const Model& model,
                     mpi::GradientAverager& averager) {
  std::vector<std::uint8_t> bytes(3 * kBytes);
  std::memcpy(bytes.data(), model.weights.data(), kBytes);
  std::memcpy(&bytes[kBytes], model.velocity.data(), kBytes);
  std::memcpy(&bytes[2 * kBytes], model.squares.data(), kBytes);
  averager.save_checkpoint(folder + "/checkpoint", bytes);
  if (own_rank() == 0) write(folder + "/checkpoint.weights", model.weights);
}

void load_checkpoint(const std::string& folder, Model& model, mpi::GradientAverager& averager) {
  const auto bytes = averager.load_checkpoint(folder + "/checkpoint");
  if (!bytes || bytes->size() != 3 * kBytes) throw std::runtime_error("no model in " + folder);
  std::memcpy(model.weights.data(), bytes->data(), kBytes);
  std::memcpy(model.velocity.data(), &(*bytes)[kBytes], kBytes);
  std::memcpy(model.squares.data(), &(*bytes)[2 * kBytes], kBytes);
}

void train(const std::string& folder, const std::string& spec, const std::string& optimizer,
           int first, int end, bool has_checkpoint) {
  const int rank = own_rank();
  const std::vector<mpi::ParameterInfo> parameters = {
      {.name = "first.weight", .shape = {kWidth, kWidth}},
      {.name = "first.bias", .shape = {kWidth}},
      {.name = "second.weight", .shape = {16, kWidth}},
  };
  mpi::GradientAverager averager(MPI_COMM_WORLD, spec, parameters);
  if (optimizer == "adam") {
    averager.set_optimizer(mpi::AdamSettings{});
  } else {
    averager.set_optimizer(mpi::SgdSettings{.momentum = optimizer == "momentum" ? 0.9 : 0});
  }

  Model model;
  if (first > 0) (has_checkpoint ? load_checkpoint : load_states)(folder, model, averager);
  for (int step = first; step < end; ++step) {
    Values mean = noise(10 * step + rank);
    averager.average(mean);
    for (std::size_t p = 0; p < parameters.size(); ++p) {
      const std::size_t begin = averager.offset(p) / sizeof(float);
      std::size_t size = 1;
      for (const std::uint64_t length : parameters[p].shape) size *= length;
      if (optimizer == "adam") {
        const mpi::AdamSettings adam = averager.adam(p);
        for (std::size_t i = begin; i < begin + size; ++i) model.apply(adam, i, mean[i], step);
      } else {
        const mpi::SgdSettings sgd = averager.sgd(p);
        for (std::size_t i = begin; i < begin + size; ++i) model.apply(sgd, i, mean[i]);
      }
    }
  }
  (has_checkpoint ? save_checkpoint : save_states)(folder, model, averager);
}

}  // namespace

int main(int argc, char** argv) {
  MPI_Init(&argc, &argv);
  try {
    const std::vector<std::string> words(argv, std::next(argv, argc));
    train(words.at(1), words.at(2), words.at(3), std::stoi(words.at(4)), std::stoi(words.at(5)),
          words.at(6) == "checkpoint");
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    MPI_Abort(MPI_COMM_WORLD, 1);
  }
  MPI_Finalize();
}
