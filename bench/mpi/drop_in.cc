// A rank of `python -m bench.mpi.drop_in`. Rank 0 prints the figures of one part:
//
//   drop_in small | waiting       microseconds with MPI_Allreduce, and with the C function
//   drop_in memory mpi|gradwire   the KiB that 1,000 communicators add
//   drop_in choice BYTES BITS START [COMMAND]
//
// The last gives the mean microseconds of the default, of coded and of uncoded calls, from 20 calls
// after a start that is `idle`, `busy` or `polled`, and the command. The values have so many bits.
#include <algorithm>
#include <bit>
#include <fstream>
#include <functional>
#include <iostream>
#include <random>
#include <thread>

#include "gradwire/mpi.h"
#include "gradwire/mpi_allreduce.h"

namespace {

namespace mpi = gradwire::mpi;
using Allreduce = decltype(gradwire_mpi_allreduce);
using Figures = std::vector<double>;

int own_rank() {
  int rank = 0;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  return rank;
}

void sum_ones(Allreduce* allreduce, int count, MPI_Comm comm = MPI_COMM_WORLD) {
  static std::array<double, 4096> ones{};
  static std::array<double, 4096> sums{};
  allreduce(ones.data(), sums.data(), count, MPI_DOUBLE, MPI_SUM, comm);
}

double microseconds(const std::function<void()>& work) {
  MPI_Barrier(MPI_COMM_WORLD);
  const double start = MPI_Wtime();
  work();
  double seconds = MPI_Wtime() - start;
  MPI_Allreduce(MPI_IN_PLACE, &seconds, 1, MPI_DOUBLE, MPI_MAX, MPI_COMM_WORLD);
  return 1e6 * seconds;
}

/// The two functions take turns.
Figures medians(int rounds, int calls, const std::function<void(Allreduce*)>& work) {
  std::array<Figures, 2> times;
  for (int round = 0; round < 2 * rounds; ++round) {
    Allreduce* const allreduce = round % 2 == 0 ? MPI_Allreduce : gradwire_mpi_allreduce;
    times.at(round % 2).push_back(microseconds([&] { work(allreduce); }) / calls);
  }
  for (Figures& own : times) std::ranges::sort(own);
  return {times[0][rounds / 2], times[1][rounds / 2]};
}

Figures small() {
  constexpr int kCalls = 200;
  return medians(1001, kCalls, [](Allreduce* allreduce) {
    for (int call = 0; call < kCalls; ++call) sum_ones(allreduce, 1);
  });
}

/// Rank 1 draws tasks from a counter of rank 0, which waits in a sum that is large enough for us.
Figures waiting() {
  constexpr int kTasks = 5000;
  std::int64_t counter = 0;
  MPI_Win window = MPI_WIN_NULL;
  MPI_Win_create(&counter, sizeof counter, sizeof counter, MPI_INFO_NULL, MPI_COMM_WORLD, &window);
  const Figures times = medians(9, kTasks, [&](Allreduce* allreduce) {
    const std::int64_t one = 1;
    for (std::int64_t drawn = 0, task = 0; own_rank() == 1 && drawn < kTasks; ++drawn) {
      MPI_Win_lock(MPI_LOCK_SHARED, 0, 0, window);
      MPI_Fetch_and_op(&one, &task, MPI_INT64_T, 0, 0, MPI_SUM, window);
      MPI_Win_unlock(0, window);
    }
    sum_ones(allreduce, 4096);
  });
  MPI_Win_free(&window);
  return times;
}

Figures memory(Allreduce* allreduce) {
  const auto resident_kib = [] {
    double all = 0;
    double resident = 0;
    std::ifstream("/proc/self/statm") >> all >> resident;
    return 4 * resident;
  };
  const double before = resident_kib();
  std::vector<MPI_Comm> comms(1000);
  for (MPI_Comm& comm : comms) {
    MPI_Comm_dup(MPI_COMM_WORLD, &comm);
    sum_ones(allreduce, 1, comm);
  }
  return {resident_kib() - before};
}

Figures choice(std::span<const std::string> arguments) {
  std::vector<float> values(std::stoul(arguments[0]) / sizeof(float));
  std::vector<float> sums(values.size());
  std::mt19937 random(own_rank());
  const std::uint32_t mask = UINT32_MAX << (32 - std::stoul(arguments[1]));
  for (float& value : values) {
    value = std::normal_distribution<float>()(random);
    value = std::bit_cast<float>(std::bit_cast<std::uint32_t>(value) & mask);
  }
  const auto start = [&](const mpi::Options& options) {
    return mpi::iallreduce(values.data(), sums.data(), std::ssize(values), MPI_FLOAT, MPI_SUM,
                           MPI_COMM_WORLD, options);
  };
  const std::array<mpi::Options, 3> options{
      {{}, {.compress = {.level = 0}}, {.compress = {.coder = gradwire::Coder::stored}}},
  };
  {
    std::vector<std::jthread> load;
    for (int k = 0; k < 3 && arguments[2] == "busy"; ++k) {
      load.emplace_back([](const std::stop_token& stop) {
        while (!stop.stop_requested()) {
        }
      });
    }
    for (int call = 0; call < 30; ++call) {
      mpi::Request request = start(options[0]);
      while (arguments[2] == "polled" && !request.test())
        std::this_thread::sleep_for(std::chrono::milliseconds(2));
    }
  }
  // NOLINTNEXTLINE(*-command-processor, *-env33-c): it changes this host's link
  if (arguments.size() > 3 && std::system(arguments[3].c_str()) != 0) std::abort();
  Figures means(options.size());
  for (int call = -20; call < 100; ++call) {
    for (std::size_t k = 0; k < options.size(); ++k) {
      const std::size_t turn = (k + 60 + call) % options.size();
      const double time = microseconds([&] { start(options.at(turn)).wait(); });
      if (call >= 0) means[turn] += time / 100;
    }
  }
  return means;
}

Figures run(std::span<const std::string> arguments) {
  if (arguments[0] == "small") return small();
  if (arguments[0] == "waiting") return waiting();
  if (arguments[0] == "choice") return choice(arguments.subspan(1));
  return memory(arguments[1] == "mpi" ? MPI_Allreduce : gradwire_mpi_allreduce);
}

}  // namespace

int main(int argc, char** argv) try {
  MPI_Init(&argc, &argv);
  for (const double figure : run(std::vector<std::string>(argv + 1, argv + argc)))
    if (own_rank() == 0) std::cout << figure << '\n';
  MPI_Finalize();
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  MPI_Abort(MPI_COMM_WORLD, 1);
}
