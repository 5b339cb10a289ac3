// A rank of `python -m bench.mpi.means`, which uses only the public interface of the library.
//
//   means INPUT_PREFIX ELEMENTS f32|bf16 SECONDS BYTES,... CONTENDER...
//
// Rank r averages buffers of these sizes, which it fills from the floats in INPUT_PREFIX.r. The
// contenders take turns for about so many seconds at each size. Rank 0 prints the size, the
// contender, its median microseconds on the slower rank, and whether most calls were coded.
#include <algorithm>
#include <bit>
#include <cstring>
#include <fstream>
#include <functional>
#include <iostream>
#include <numeric>
#include <random>
#include <sstream>
#include <stdexcept>

#include "gradwire/averager.h"
#include "gradwire/version.h"

namespace {

using gradwire::DType;
using Buffer = std::span<std::uint8_t>;
namespace mpi = gradwire::mpi;

float widen(std::uint16_t bits) { return std::bit_cast<float>(std::uint32_t{bits} << 16U); }

std::uint16_t narrow(float value) {
  const auto bits = std::bit_cast<std::uint32_t>(value);
  return static_cast<std::uint16_t>((bits + 0x7fff + ((bits >> 16U) & 1U)) >> 16U);
}

/// MPI has no such type, so a program brings its own operation.
// NOLINTNEXTLINE(readability-non-const-parameter): this is MPI's signature
void add_bf16(void* terms, void* sums, int* count, MPI_Datatype* /*type*/) {
  const auto* const from = static_cast<const std::uint16_t*>(terms);
  auto* const to = static_cast<std::uint16_t*>(sums);
  for (int i = 0, n = *count; i < n; ++i) to[i] = narrow(widen(from[i]) + widen(to[i]));
}

void plain_mean(Buffer data, DType dtype, MPI_Comm comm) {
  static MPI_Op sum_of_bf16 = [] {
    MPI_Op op = MPI_OP_NULL;
    MPI_Op_create(add_bf16, 1, &op);
    return op;
  }();
  int ranks = 0;
  MPI_Comm_size(comm, &ranks);
  const float factor = 1 / static_cast<float>(ranks);
  const std::size_t count = data.size() / gradwire::element_size(dtype);
  const bool is_f32 = dtype == DType::f32;
  MPI_Allreduce(MPI_IN_PLACE, data.data(), static_cast<int>(count),
                is_f32 ? MPI_FLOAT : MPI_UINT16_T, is_f32 ? MPI_SUM : sum_of_bf16, comm);
  if (is_f32) {
    for (float& value : std::span(reinterpret_cast<float*>(data.data()), count)) value *= factor;
  } else {
    for (std::uint16_t& value : std::span(reinterpret_cast<std::uint16_t*>(data.data()), count))
      value = narrow(widen(value) * factor);
  }
}

/// Open MPI reads this variable when it makes a communicator. With 0 it chooses by itself.
MPI_Comm with_algorithm(int number) {
  int index = 0;
  int count = 0;
  MPI_T_cvar_handle handle = MPI_T_CVAR_HANDLE_NULL;
  if (MPI_T_cvar_get_index("coll_tuned_allreduce_algorithm", &index) != MPI_SUCCESS ||
      MPI_T_cvar_handle_alloc(index, nullptr, &handle, &count) != MPI_SUCCESS ||
      MPI_T_cvar_write(handle, &number) != MPI_SUCCESS)
    throw std::runtime_error("this MPI does not let a program choose its algorithm");
  MPI_Comm comm = MPI_COMM_NULL;
  MPI_Comm_dup(MPI_COMM_WORLD, &comm);
  const int own_choice = 0;
  MPI_T_cvar_write(handle, &own_choice);
  MPI_T_cvar_handle_free(&handle);
  return comm;
}

struct Contender {
  std::string name;
  Buffer data;
  std::function<bool()> average;  ///< It tells whether it has coded.
  std::vector<double> seconds;
  std::size_t coded_calls = 0;
};

Contender make_contender(const std::string& name, DType dtype, Buffer own) {
  const std::size_t count = own.size() / gradwire::element_size(dtype);
  Contender made{.name = name, .data = own, .average = {}, .seconds = {}};
  if (name.starts_with("mpi")) {
    made.average = [=, comm = with_algorithm(std::stoi(name.substr(3)))] {
      plain_mean(own, dtype, comm);
      return false;
    };
    return made;
  }
#if GRADWIRE_VERSION_NUMBER >= 1900  // --baseline compiles this file against earlier releases.
  if (name == "shared") {
    const auto averager = std::make_shared<mpi::GradientAverager>(
        MPI_COMM_WORLD,
        std::vector<mpi::ParameterInfo>{{.name = "w", .shape = {count}, .dtype = dtype}});
    made.data = {averager->shared_buffer<std::uint8_t>().data(), own.size()};
    made.average = [averager, data = made.data] {
      averager->average(data);
      return false;
    };
    return made;
  }
#endif
  mpi::Options options{.mean = true};
  if (name == "always") {
    options.compress.level = 0;
  } else if (name == "never") {
    options.compress.coder = gradwire::Coder::stored;
  } else if (name != "default") {
    throw std::runtime_error("unknown contender " + name);
  }
  made.average = [=] {
    return !mpi::allreduce(MPI_IN_PLACE, own.data(), static_cast<MPI_Count>(count), dtype, MPI_SUM,
                           MPI_COMM_WORLD, options)
                .groups.empty();
  };
  return made;
}

std::vector<std::uint8_t> read_values(const std::string& path, std::size_t count, DType dtype) {
  std::vector<std::uint8_t> bytes(count * sizeof(float));
  std::ifstream file(path, std::ios::binary);
  if (!file.read(reinterpret_cast<char*>(bytes.data()), std::ssize(bytes)))
    throw std::runtime_error("cannot read " + std::to_string(count) + " floats from " + path);
  if (dtype == DType::f32) return bytes;
  for (std::size_t i = 0; i < count; ++i) {
    float value = 0;
    std::memcpy(&value, &bytes[4 * i], sizeof value);
    const std::uint16_t half = narrow(value);
    std::memcpy(&bytes[2 * i], &half, sizeof half);
  }
  bytes.resize(2 * count);
  return bytes;
}

/// Each round begins at another place of the values, and repeats them as often as is needed.
void fill(Buffer data, std::span<const std::uint8_t> values, std::size_t round) {
  std::size_t from = round * 40960 % values.size();
  for (std::size_t at = 0; at < data.size(); from = 0) {
    const std::size_t length = std::min(values.size() - from, data.size() - at);
    std::memcpy(&data[at], &values[from], length);
    at += length;
  }
}

void run_round(std::vector<Contender>& contenders, std::span<const std::uint8_t> values,
               std::size_t round) {
  std::optional<std::size_t> expected;
  // A call leaves the caches and the link's shaper in a state that may help the next one.
  std::vector<std::size_t> order(contenders.size());
  std::iota(order.begin(), order.end(), std::size_t{0});
  std::ranges::shuffle(order, std::mt19937(round));
  for (const std::size_t k : order) {
    Contender& one = contenders[k];
    fill(one.data, values, round);
    MPI_Barrier(MPI_COMM_WORLD);
    const double start = MPI_Wtime();
    one.coded_calls += one.average() ? 1 : 0;
    one.seconds.push_back(MPI_Wtime() - start);
    MPI_Barrier(MPI_COMM_WORLD);
    int ranks = 0;
    MPI_Comm_size(MPI_COMM_WORLD, &ranks);
    // MPI chooses its own order of addition, which matters from three ranks on.
    if (round > 0 || (ranks > 2 && one.name.starts_with("mpi"))) continue;
    const std::size_t hash = std::hash<std::string_view>()(
        {reinterpret_cast<const char*>(one.data.data()), one.data.size()});
    if (expected.value_or(hash) != hash) throw std::runtime_error(one.name + " has other bits");
    expected = hash;
  }
}

void run(const std::vector<std::string>& arguments) {
  constexpr std::size_t kWarmUp = 2;
  constexpr std::size_t kLeastRounds = kWarmUp + 5;
  int rank = 0;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  const DType dtype = arguments.at(3) == "f32" ? DType::f32 : DType::bf16;
  const std::vector<std::uint8_t> values =
      read_values(arguments.at(1) + "." + std::to_string(rank), std::stoul(arguments.at(2)), dtype);
  std::istringstream sizes(arguments.at(5));
  for (std::string size; std::getline(sizes, size, ',');) {
    std::vector<std::uint8_t> own(std::stoul(size));
    std::vector<Contender> contenders;
    for (const std::string& name : std::span(arguments).subspan(6))
      contenders.push_back(make_contender(name, dtype, own));
    const double end = MPI_Wtime() + std::stod(arguments.at(4));
    int goes_on = 1;
    for (std::size_t round = 0; goes_on != 0; ++round) {
      run_round(contenders, values, round);
      goes_on = round + 1 < kLeastRounds || MPI_Wtime() < end ? 1 : 0;
      MPI_Bcast(&goes_on, 1, MPI_INT, 0, MPI_COMM_WORLD);
    }
    for (Contender& one : contenders) {
      const std::span timed = std::span(one.seconds).subspan(kWarmUp);
      MPI_Allreduce(MPI_IN_PLACE, timed.data(), static_cast<int>(timed.size()), MPI_DOUBLE, MPI_MAX,
                    MPI_COMM_WORLD);
      std::ranges::sort(timed);
      if (rank != 0) continue;
      std::cout << size << ' ' << one.name << ' ' << 1e6 * timed[timed.size() / 2] << ' '
                << (2 * one.coded_calls > one.seconds.size()) << '\n';
    }
  }
}

}  // namespace

int main(int argc, char** argv) {
  int level = 0;
  MPI_T_init_thread(MPI_THREAD_SINGLE, &level);
  MPI_Init(&argc, &argv);
  try {
    run({argv, argv + argc});
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    MPI_Abort(MPI_COMM_WORLD, 1);
  }
  MPI_T_finalize();
  MPI_Finalize();
}
