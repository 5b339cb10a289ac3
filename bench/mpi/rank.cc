// A rank of `python -m bench.mpi`, which uses only the public interface of the library.
//
//   rank INPUT_PREFIX ELEMENTS WARM_UP_CALLS TIMED_CALLS CONTENDER...
//
// Rank r sums the floats in the file INPUT_PREFIX.r. INPUT_PREFIX.shapes has a line with the rows
// and columns of each tensor in it. The contenders take turns. For each timed call, rank 0 prints
// the contender, the milliseconds and a hash of the result.
#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <fstream>
#include <functional>
#include <iostream>
#include <span>
#include <stdexcept>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "gradwire/mpi.h"

namespace {

using Floats = std::vector<float>;
using Matrices = std::vector<gradwire::BucketTensor>;

constexpr std::size_t kColumns = 1024;  ///< of the matrix that DGC sees

Floats read_floats(const std::string& path, std::size_t count) {
  Floats values(count);
  std::ifstream file(path, std::ios::binary);
  if (!file.read(reinterpret_cast<char*>(values.data()),
                 static_cast<std::streamsize>(count * sizeof(float))))
    throw std::runtime_error("cannot read " + std::to_string(count) + " floats from " + path);
  return values;
}

/// Returns the matrices of the first `count` elements. A row that is cut short becomes its own.
Matrices read_matrices(const std::string& path, std::uint64_t count) {
  Matrices matrices;
  std::ifstream file(path);
  for (std::uint64_t rows = 0, columns = 0; count > 0;) {
    if (!(file >> rows >> columns) || columns == 0)
      throw std::runtime_error("too few shapes in " + path);
    const std::uint64_t size = std::min(rows * columns, count);
    if (size >= columns) matrices.push_back({.shape = {size / columns, columns}});
    if (size % columns != 0) matrices.push_back({.shape = {1, size % columns}});
    count -= size;
  }
  return matrices;
}

Floats sum_in_rank_order(const std::string& prefix, std::size_t count, int ranks) {
  Floats sum = read_floats(prefix + ".0", count);
  for (int rank = 1; rank < ranks; ++rank) {
    const Floats values = read_floats(prefix + "." + std::to_string(rank), count);
    std::ranges::transform(sum, values, sum.begin(), std::plus<>());
  }
  return sum;
}

/// Rotates each matrix by `round` rows, so that messages do not recur and the shapes stay true.
void rotate(const Floats& values, const Matrices& matrices, int round, Floats& rotated) {
  const float* from = values.data();
  float* to = rotated.data();
  for (const gradwire::BucketTensor& matrix : matrices) {
    const std::uint64_t rows = matrix.shape[0];
    const std::uint64_t columns = matrix.shape[1];
    to = std::rotate_copy(from, from + round % rows * columns, from + rows * columns, to);
    from += rows * columns;
  }
}

std::string_view bits_of(const Floats& values) {
  return {reinterpret_cast<const char*>(values.data()), values.size() * sizeof(float)};
}

class Contenders {
 public:
  Contenders(std::size_t count, Matrices matrices, int rank, int ranks)
      : with_shapes_{.compress = {.level = 2}, .tensors = std::move(matrices)},
        state_("dgc(warmup=0,defaults=tuned)", rank, ranks),
        bucket_(state_, 0, gradwire::DType::f32,
                {{.name = "weight", .shape = {count / kColumns, kColumns}}}) {}

  void reduce(const std::string& name, Floats& data) {
    const int count = static_cast<int>(data.size());
    if (name == "mpi") {
      MPI_Allreduce(MPI_IN_PLACE, data.data(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
    } else if (name == "dgc") {
      gradwire::mpi::allreduce(bucket_, data.data(), MPI_COMM_WORLD);
      state_.end_step(true);
    } else if (name == "default") {
      gradwire::mpi::allreduce(MPI_IN_PLACE, data.data(), count, MPI_FLOAT, MPI_SUM,
                               MPI_COMM_WORLD);
    } else if (name == "level2") {
      gradwire::mpi::allreduce(MPI_IN_PLACE, data.data(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD,
                               with_shapes_);
    } else {
      throw std::runtime_error("unknown contender " + name);
    }
  }

 private:
  gradwire::mpi::Options with_shapes_;
  gradwire::LossyState state_;
  gradwire::LossyBucket bucket_;
};

void run(const std::vector<std::string>& arguments) {
  int rank = 0;
  int ranks = 0;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  MPI_Comm_size(MPI_COMM_WORLD, &ranks);
  const std::string& prefix = arguments.at(1);
  const std::size_t count = std::stoul(arguments.at(2));
  const int warm_up = std::stoi(arguments.at(3));
  const int rounds = warm_up + std::stoi(arguments.at(4));
  const Floats values = read_floats(prefix + "." + std::to_string(rank), count);
  const Floats sum = sum_in_rank_order(prefix, count, ranks);
  Floats data(count);
  Floats expected(count);
  const Matrices matrices = read_matrices(prefix + ".shapes", count);
  Contenders contenders(count, matrices, rank, ranks);
  for (int round = 0; round < rounds; ++round) {
    rotate(sum, matrices, round, expected);
    for (const std::string& name : std::span(arguments).subspan(5)) {
      rotate(values, matrices, round, data);
      MPI_Barrier(MPI_COMM_WORLD);
      const double start = MPI_Wtime();
      contenders.reduce(name, data);
      MPI_Barrier(MPI_COMM_WORLD);
      const double seconds = MPI_Wtime() - start;

      // MPI chooses its own order of addition, which matters from three ranks on.
      const bool is_exact = name != "dgc" && (name != "mpi" || ranks <= 2);
      if (is_exact && bits_of(data) != bits_of(expected))
        throw std::runtime_error(name + ": the result is not the sum in rank order");
      const std::uint64_t hash = std::hash<std::string_view>()(bits_of(data));
      std::uint64_t first_hash = hash;
      MPI_Bcast(&first_hash, 1, MPI_UINT64_T, 0, MPI_COMM_WORLD);
      if (hash != first_hash) throw std::runtime_error(name + ": the ranks' results differ");
      if (rank == 0 && round >= warm_up)
        std::cout << name << ' ' << 1e3 * seconds << ' ' << hash << '\n';
    }
  }
}

}  // namespace

int main(int argc, char** argv) {
  MPI_Init(&argc, &argv);
  try {
    run({argv, argv + argc});
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    MPI_Abort(MPI_COMM_WORLD, 1);
  }
  MPI_Finalize();
}
