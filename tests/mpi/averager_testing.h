// A made-up model for the tests of GradientAverager, with seeded gradients.
#pragma once

#include <algorithm>
#include <array>
#include <numeric>
#include <random>

#include "gradwire/detail/averager.h"
#include "labeled_comm.h"
#include "mpi_testing.h"

namespace gradwire::testing {

using Values = std::vector<float>;
using ParameterInfos = std::vector<mpi::ParameterInfo>;

/// It fits into one bucket.
inline ParameterInfos small_model() {
  return {
      {.name = "first.weight", .shape = {70, 80}},
      {.name = "first.bias", .shape = {70}},
      {.name = "second.weight", .shape = {90, 70}},
  };
}

/// The first bucket closes at 2 MiB, so the others make a second one.
inline ParameterInfos two_bucket_model() {
  ParameterInfos model = small_model();
  model.insert(model.begin(), {.name = "embedding", .shape = {1024, 512}});
  return model;
}

/// These label the ranks as one node, a node each, pairs, and one rank beside all others.
inline std::array<unsigned, 4> node_labels(unsigned rank = world_rank()) {
  return {0, rank, rank / 2, rank == 0 ? 0U : 1U};
}

inline Values draw_gradient(const mpi::GradientAverager& averager, unsigned step,
                            unsigned rank = world_rank()) {
  std::minstd_rand random(1 + 1000 * step + rank);
  Values values(averager.bytes() / sizeof(float));
  // Sums of these multiples of 2^-10 are exact in any order.
  for (float& value : values) value = static_cast<float>(random() % 2048) / 1024 - 1;
  return values;
}

inline Values mean_of_ranks(Values values) {
  const mpi::Options options{.mean = true};
  mpi::allreduce(MPI_IN_PLACE, values.data(), std::ssize(values), MPI_FLOAT, MPI_SUM,
                 MPI_COMM_WORLD, options);
  return values;
}

/// Reads the settings of the step, as a loop must.
inline void read_settings(const mpi::GradientAverager& averager) {
  for (std::size_t p = 0; p < 4; ++p) {
    try {
      averager.sgd(p);
    } catch (const Error&) {  // NOLINT(bugprone-empty-catch): it has no SGD, or does not exist
    }
  }
}

inline Values flat_step(mpi::GradientAverager& averager, unsigned step) {
  Values values = draw_gradient(averager, step);
  averager.average(values);
  read_settings(averager);
  return values;
}

/// Each rank hands its parameters over in an order of its own.
inline Values overlapped_step(mpi::GradientAverager& averager, std::size_t parameters,
                              unsigned step) {
  std::vector<std::size_t> order(parameters);
  std::iota(order.begin(), order.end(), std::size_t{0});
  std::ranges::shuffle(order, std::minstd_rand(1 + 7 * step + world_rank()));
  Values values = draw_gradient(averager, step);
  averager.begin(values);
  for (const std::size_t parameter : order) averager.ready(parameter);
  averager.finish();
  read_settings(averager);
  return values;
}

inline std::span<float> part_of(Values& values, const mpi::GradientAverager& averager,
                                const ParameterInfos& model, std::size_t parameter) {
  std::size_t size = 1;
  for (const std::uint64_t length : model[parameter].shape) size *= length;
  return std::span(values).subspan(averager.offset(parameter) / sizeof(float), size);
}

/// Returns the warnings of rank 0 as one text, on all ranks.
inline std::string warnings_of(mpi::GradientAverager& averager) {
  std::string text;
  for (const std::string& warning : averager.take_warnings()) text += warning + "\n";
  EXPECT_TRUE(world_rank() == 0 || text.empty());
  text.resize(4000);
  MPI_Bcast(text.data(), static_cast<int>(text.size()), MPI_CHAR, 0, MPI_COMM_WORLD);
  return text.substr(0, text.find('\0'));
}

}  // namespace gradwire::testing
