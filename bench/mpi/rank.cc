// A rank of `python -m bench.mpi`, which uses only the public interface of the library.
//
//   rank INPUT_PREFIX ELEMENTS WARM_UP_CALLS TIMED_CALLS CONTENDER...
//
// Rank r sums the floats in the file INPUT_PREFIX.r. INPUT_PREFIX.shapes has a line with the rows
// and columns of each tensor in it. The contenders take turns. For each timed call, rank 0 prints
// the contender, the milliseconds, and the most bytes that a node's link has
// carried in one direction.
#include <algorithm>
#include <array>
#include <cstddef>
#include <cstdint>
#include <exception>
#include <fstream>
#include <functional>
#include <iostream>
#include <map>
#include <optional>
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

void add(Floats& sum, const Floats& values) {
  if (sum.empty())
    sum = values;
  else
    std::ranges::transform(sum, values, sum.begin(), std::plus<>());
}

/// Adds the ranks of each node, and then the nodes. With one node, that is the sum in rank order.
Floats sum_by_node(const std::string& prefix, std::size_t count, const std::vector<int>& nodes) {
  std::map<int, Floats> of_node;
  for (std::size_t rank = 0; rank < nodes.size(); ++rank)
    add(of_node[nodes[rank]], read_floats(prefix + "." + std::to_string(rank), count));
  Floats sum;
  for (const auto& [node, values] : of_node) add(sum, values);
  return sum;
}

/// Returns the first rank of each rank's node.
std::vector<int> find_nodes(int rank, int ranks) {
  MPI_Comm node = MPI_COMM_NULL;
  MPI_Comm_split_type(MPI_COMM_WORLD, MPI_COMM_TYPE_SHARED, rank, MPI_INFO_NULL, &node);
  MPI_Bcast(&rank, 1, MPI_INT, 0, node);
  MPI_Comm_free(&node);
  std::vector<int> nodes(ranks);
  MPI_Allgather(&rank, 1, MPI_INT, nodes.data(), 1, MPI_INT, MPI_COMM_WORLD);
  return nodes;
}

/// Returns what this node's emulated link has received and sent, or zeros if it has none.
std::array<std::uint64_t, 2> link_bytes() {
  std::ifstream file("/proc/self/net/dev");
  for (std::string word; file >> word && word != "link0:";) {
  }
  std::array<std::uint64_t, 9> fields{};
  for (std::uint64_t& field : fields) file >> field;
  return {fields[0], fields[8]};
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

/// DGC on rows of kColumns elements.
class Dgc {
 public:
  static constexpr const char* kSpec = "dgc(warmup=0)";
  using Tensors = std::vector<gradwire::LossyTensor>;

  Dgc(const Tensors& tensors, unsigned party, unsigned parties, const gradwire::LocalGroup& group)
      : state_(kSpec, party, parties), bucket_(state_, 0, gradwire::DType::f32, tensors, group) {}

  void reduce(Floats& data) {
    gradwire::mpi::allreduce(bucket_, data.data(), MPI_COMM_WORLD);
    state_.end_step(true);
  }

 private:
  gradwire::LossyState state_;
  gradwire::LossyBucket bucket_;
};

class Contenders {
 public:
  Contenders(std::size_t count, Matrices matrices, int rank, int ranks)
      : with_shapes_{.compress = {.level = 2}, .tensors = std::move(matrices)},
        tensors_{{.name = "weight", .shape = {count / kColumns, kColumns}}},
        dgc_(tensors_, rank, ranks, {}),
        sums_(count) {}

  void reduce(const std::string& name, Floats& data) {
    const int count = static_cast<int>(data.size());
    if (name == "mpi") {
      MPI_Allreduce(MPI_IN_PLACE, data.data(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
    } else if (name == "mpi_apart") {  // In place, Open MPI 4.1's hierarchical algorithm crashes.
      MPI_Allreduce(data.data(), sums_.data(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
      data.swap(sums_);
    } else if (name == "dgc") {
      dgc_.reduce(data);
    } else if (name == "dgc_group") {
      if (!dgc_by_node_) {
        const auto group = gradwire::mpi::local_group(MPI_COMM_WORLD, Dgc::kSpec, tensors_);
        dgc_by_node_.emplace(tensors_, group.node(), group.node_count(), group);
      }
      dgc_by_node_->reduce(data);
    } else if (name == "rank") {
      gradwire::mpi::allreduce(MPI_IN_PLACE, data.data(), count, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD,
                               {.order = gradwire::SumOrder::rank});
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
  Dgc::Tensors tensors_;
  Dgc dgc_;
  std::optional<Dgc> dgc_by_node_;
  Floats sums_;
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
  const Floats by_rank = sum_by_node(prefix, count, std::vector<int>(ranks));
  const Floats by_node = sum_by_node(prefix, count, find_nodes(rank, ranks));
  Floats data(count);
  Floats expected(count);
  const Matrices matrices = read_matrices(prefix + ".shapes", count);
  Contenders contenders(count, matrices, rank, ranks);
  for (int round = 0; round < rounds; ++round) {
    for (const std::string& name : std::span(arguments).subspan(5)) {
      rotate(name == "rank" ? by_rank : by_node, matrices, round, expected);
      rotate(values, matrices, round, data);
      MPI_Barrier(MPI_COMM_WORLD);
      const auto before = link_bytes();
      MPI_Barrier(MPI_COMM_WORLD);
      const double start = MPI_Wtime();
      contenders.reduce(name, data);
      MPI_Barrier(MPI_COMM_WORLD);
      const double seconds = MPI_Wtime() - start;
      const auto after = link_bytes();
      std::uint64_t busiest = std::max(after[0] - before[0], after[1] - before[1]);
      MPI_Allreduce(MPI_IN_PLACE, &busiest, 1, MPI_UINT64_T, MPI_MAX, MPI_COMM_WORLD);

      // MPI chooses its own order of addition, which matters from three ranks on.
      const bool is_exact = !name.starts_with("dgc") && (!name.starts_with("mpi") || ranks <= 2);
      if (is_exact && bits_of(data) != bits_of(expected))
        throw std::runtime_error(name + ": the result is not the sum in its order");
      const std::uint64_t hash = std::hash<std::string_view>()(bits_of(data));
      std::uint64_t first_hash = hash;
      MPI_Bcast(&first_hash, 1, MPI_UINT64_T, 0, MPI_COMM_WORLD);
      if (hash != first_hash) throw std::runtime_error(name + ": the ranks' results differ");
      if (rank == 0 && round >= warm_up)
        std::cout << name << ' ' << 1e3 * seconds << ' ' << busiest << '\n';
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
