// A rank of `python -m bench.mpi`, which uses only the public interface of the library.
//
//   rank INPUT_PREFIX ELEMENTS WARM_UP_CALLS TIMED_CALLS CONTENDER...
//
// Rank r sums the floats in the file INPUT_PREFIX.r. The contenders take turns. For each timed
// call, rank 0 prints the contender, the milliseconds and a hash of the result.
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
#include <vector>

#include "gradwire/mpi.h"

namespace {

using Floats = std::vector<float>;

constexpr std::size_t kColumns = 1024;  ///< of the matrix that DGC sees
constexpr std::size_t kShift = 4099;    ///< elements by which the data move in each round

Floats read_floats(const std::string& path, std::size_t count) {
  Floats values(count);
  std::ifstream file(path, std::ios::binary);
  if (!file.read(reinterpret_cast<char*>(values.data()),
                 static_cast<std::streamsize>(count * sizeof(float))))
    throw std::runtime_error("cannot read " + std::to_string(count) + " floats from " + path);
  return values;
}

Floats sum_in_rank_order(const std::string& prefix, std::size_t count, int ranks) {
  Floats sum = read_floats(prefix + ".0", count);
  for (int rank = 1; rank < ranks; ++rank) {
    const Floats values = read_floats(prefix + "." + std::to_string(rank), count);
    std::ranges::transform(sum, values, sum.begin(), std::plus<>());
  }
  return sum;
}

void shift(const Floats& values, int round, Floats& shifted) {
  const std::size_t by = kShift * round % values.size();
  float* const rest = std::copy_n(values.data() + by, values.size() - by, shifted.data());
  std::copy_n(values.data(), by, rest);
}

std::string_view bits_of(const Floats& values) {
  return {reinterpret_cast<const char*>(values.data()), values.size() * sizeof(float)};
}

class Contenders {
 public:
  Contenders(std::size_t count, int rank, int ranks)
      : state_("dgc(warmup=0,defaults=tuned)", rank, ranks),
        bucket_(state_, 0, gradwire::DType::f32,
                {{.name = "weight", .shape = {count / kColumns, kColumns}}}) {}

  void reduce(const std::string& name, Floats& data) {
    const int count = static_cast<int>(data.size());
    if (name == "mpi") {
      MPI_Allreduce(MPI_IN_PLACE, data.data(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
    } else if (name == "dgc") {
      gradwire::mpi::allreduce(bucket_, data.data(), MPI_COMM_WORLD);
      state_.end_step(true);
    } else if (name == "default" || name == "level0") {
      gradwire::mpi::Options options;
      if (name == "level0") options.compress.level = 0;
      gradwire::mpi::allreduce(MPI_IN_PLACE, data.data(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD,
                               options);
    } else {
      throw std::runtime_error("unknown contender " + name);
    }
  }

 private:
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
  Contenders contenders(count, rank, ranks);
  for (int round = 0; round < rounds; ++round) {
    shift(sum, round, expected);
    for (const std::string& name : std::span(arguments).subspan(5)) {
      shift(values, round, data);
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
