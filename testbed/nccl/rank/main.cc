// One rank of a job on NVIDIA's own build of NCCL, on an x86-64 machine without a GPU.
//
// testbed/cuda replaces CUDA, NVML and NCCL's kernels, which this program runs on its main thread.
// The rest is NCCL's: bootstrap, topology, tuning, plugin loader, proxy thread and transports.
//
// Usage: rank LIBNCCL. Each line of the standard input is a command, and is answered on the
// standard output by "ok [RESULT]" or "error MESSAGE". COMM and BUFFER are names that the caller
// chooses.
//
//   gpu INDEX                      Choose one of the host's GPUs, before any other command.
//   id                             Create a unique id, and return it in hexadecimal.
//   init COMM ID RANK RANKS [NET]  Join a communicator, which may ask for a network by name.
//   destroy COMM, abort COMM       Leave it.
//   load BUFFER "PATH"             Fill a buffer from a file.
//   zeros BUFFER SIZE              Fill it with zero bytes.
//   save BUFFER "PATH"             Write it to a file.
//   all_reduce COMM BUFFER TYPE    Queue a sum in place.
//   collective COMM KIND INPUT OUTPUT TYPE ROOT
//                                  Queue an all_reduce, all_gather, reduce_scatter, broadcast or
//                                  reduce. Only the last two use ROOT.
//   group COMM {send|recv PEER BUFFER}...
//                                  Queue sends and receives as one group.
//   run [SLICES]                   Run all that is queued, or stop after that many slices.
//   time COMM BUFFER RESULT TYPE BUCKET_BYTES STEPS
//                                  Sum BUFFER into RESULT, bucket by bucket and rotated further
//                                  in each step. For each step, return its seconds and the CPU
//                                  seconds outside the stand-in.
//   series COMM KIND BUFFER BYTES  After a barrier, run a broadcast, all_gather or send for each
//                                  BYTES of BUFFER. Rank 0 is the root and rank 1 the receiver.
//                                  All-gathers fill the buffer `gathered`. Return the monotonic
//                                  clock's seconds before and after.
//   shift BUFFER BYTES             Rotate a buffer, so that its messages are new.
#include <algorithm>
#include <cstdio>
#include <ctime>
#include <filesystem>
#include <fstream>
#include <iomanip>
#include <iostream>
#include <map>
#include <sstream>
#include <string>
#include <unistd.h>
#include <vector>

#include "communicator.h"
#include "cuda/runtime/device.h"
#include "cuda/runtime/launch.h"
#include "scheduler.h"

namespace cuda_on_cpu {
namespace {

template <class T = std::string>
T next(std::istream& words) {
  T value{};
  if (!(words >> value)) throw std::invalid_argument("an argument is missing or malformed");
  return value;
}

std::string next_path(std::istream& words) { return next<std::filesystem::path>(words); }

double seconds(clockid_t clock) {
  timespec time{};
  clock_gettime(clock, &time);
  return static_cast<double>(time.tv_sec) + static_cast<double>(time.tv_nsec) * 1e-9;
}

/// This thread plays the GPU, so its time does not count.
double host_cpu_seconds() {
  return seconds(CLOCK_PROCESS_CPUTIME_ID) - seconds(CLOCK_THREAD_CPUTIME_ID);
}

Collective sum_in_place(std::span<std::byte> data, const DataType& type) {
  return {.kind = Collective::Kind::all_reduce, .input = data, .output = data, .type = &type};
}

class Job {
 public:
  explicit Job(const std::string& library) : nccl_(load_nccl(library)) {}

  void execute(std::istream& words, std::ostream& result) {
    const std::string command = next(words);
    if (command == "gpu") {
      if (set_device(next<int>(words)) != 0) throw std::invalid_argument("a host has GPUs 0 to 7");
    } else if (command == "id") {
      create_id(result);
    } else if (command == "init") {
      init(words);
    } else if (command == "destroy" || command == "abort") {
      const std::string name = next(words);
      command == "abort" ? communicators_.at(name).abort() : communicators_.at(name).destroy();
      communicators_.erase(name);
    } else if (command == "load") {
      load(words);
    } else if (command == "zeros") {
      auto& buffer = buffers_[next(words)];
      buffer.assign(next<std::size_t>(words), {});
    } else if (command == "save") {
      save(words);
    } else if (command == "all_reduce") {
      Communicator& communicator = communicators_.at(next(words));
      auto& buffer = buffers_.at(next(words));
      communicator.queue(sum_in_place(buffer, data_type(next(words))));
    } else if (command == "collective") {
      collective(words);
    } else if (command == "group") {
      group(words);
    } else if (command == "run") {
      run((words >> std::ws).eof() ? kAllSlices : next<std::size_t>(words));
    } else if (command == "time") {
      time(words, result);
    } else if (command == "series") {
      series(words, result);
    } else if (command == "shift") {
      auto& buffer = buffers_.at(next(words));
      const auto bytes = next<std::size_t>(words) % std::max<std::size_t>(buffer.size(), 1);
      std::ranges::rotate(buffer, buffer.begin() + static_cast<std::ptrdiff_t>(bytes));
    } else {
      throw std::invalid_argument("unknown command " + command);
    }
  }

 private:
  void create_id(std::ostream& result) const {
    UniqueId id{};
    nccl_.call("ncclGetUniqueId", &id);
    result << std::hex << std::setfill('0');
    for (const int byte : id.bytes) result << std::setw(2) << byte;
  }

  void init(std::istream& words) {
    const std::string name = next(words);
    const std::string digits = next(words);
    UniqueId id{};
    for (std::size_t i = 0; i < id.bytes.size(); ++i) {
      id.bytes[i] = static_cast<unsigned char>(std::stoi(digits.substr(2 * i, 2), nullptr, 16));
    }
    const int rank = next<int>(words);
    const int ranks = next<int>(words);
    const std::string network = (words >> std::ws).eof() ? "" : next(words);
    communicators_.try_emplace(name, nccl_, id, rank, ranks, network);
  }

  void load(std::istream& words) {
    auto& buffer = buffers_[next(words)];
    const std::string path = next_path(words);
    buffer.resize(std::filesystem::file_size(path));
    std::ifstream file(path, std::ios::binary);
    if (!file.read(reinterpret_cast<char*>(buffer.data()), std::ssize(buffer))) {
      throw std::runtime_error("cannot read " + path);
    }
  }

  void save(std::istream& words) const {
    const auto& buffer = buffers_.at(next(words));
    const std::string path = next_path(words);
    std::ofstream file(path, std::ios::binary);
    if (!file.write(reinterpret_cast<const char*>(buffer.data()), std::ssize(buffer)).flush()) {
      throw std::runtime_error("cannot write " + path);
    }
  }

  void collective(std::istream& words) {
    Communicator& communicator = communicators_.at(next(words));
    communicator.queue({
        .kind = Collective::kind_named(next(words)),
        .input = buffers_.at(next(words)),
        .output = buffers_.at(next(words)),
        .type = &data_type(next(words)),
        .root = next<std::size_t>(words),
    });
  }

  void group(std::istream& words) {
    Communicator& communicator = communicators_.at(next(words));
    std::vector<Communicator::Transfer> transfers;
    for (std::string direction; words >> direction;) {
      const int peer = next<int>(words);
      auto& buffer = buffers_.at(next(words));
      transfers.push_back({
          .sends = direction == "send",
          .peer = peer,
          .data = buffer.data(),
          .size = buffer.size(),
      });
    }
    communicator.send_and_receive(transfers);
  }

  void run(std::size_t slice_limit = kAllSlices) {
    std::vector<Communicator*> all;
    all.reserve(communicators_.size());
    for (auto& [name, communicator] : communicators_) all.push_back(&communicator);
    run_kernels(all, slice_limit);
  }

  void time(std::istream& words, std::ostream& result) {
    Communicator& communicator = communicators_.at(next(words));
    const auto& input = buffers_.at(next(words));
    auto& sum = buffers_[next(words)];
    const DataType& type = data_type(next(words));
    const auto bucket = next<std::size_t>(words);
    for (int steps = next<int>(words); steps > 0; --steps) {
      // Real gradients never recur. A shift by a small prime keeps their statistics, but no message
      // starts where an earlier one did, or a whole number of rows from there.
      const std::size_t shift =
          67 * timed_steps_++ * type.width % std::max(input.size(), type.width);
      sum.resize(input.size());
      std::ranges::rotate_copy(input, input.begin() + static_cast<std::ptrdiff_t>(shift),
                               sum.begin());
      std::array<std::byte, 64> barrier{};
      communicator.queue(sum_in_place(barrier, type));
      run();
      const double cpu_before = host_cpu_seconds();
      const double began = seconds(CLOCK_MONOTONIC);
      for (std::size_t offset = 0; offset < sum.size(); offset += bucket) {
        communicator.queue(sum_in_place(clipped(sum, offset, bucket), type));
        run();
      }
      result << seconds(CLOCK_MONOTONIC) - began << ' ' << host_cpu_seconds() - cpu_before << ' ';
    }
  }

  void series(std::istream& words, std::ostream& result) {
    Communicator& communicator = communicators_.at(next(words));
    const std::string kind = next(words);
    auto& buffer = buffers_.at(next(words));
    const auto bytes = next<std::size_t>(words);
    const DataType& type = data_type("bf16");
    auto& gathered = buffers_["gathered"];
    const std::size_t ranks = communicator.rank_count();
    gathered.resize(buffer.size() * ranks);
    std::array<std::byte, 64> barrier{};
    communicator.queue(sum_in_place(barrier, type));
    run();
    const double began = seconds(CLOCK_MONOTONIC);
    for (std::size_t offset = 0; offset + bytes <= buffer.size(); offset += bytes) {
      const std::span part = clipped(buffer, offset, bytes);
      if (kind == "send") {
        const bool sends = communicator.rank() == 0;
        const Communicator::Transfer transfer{
            .sends = sends,
            .peer = sends ? 1 : 0,
            .data = part.data(),
            .size = bytes,
        };
        communicator.send_and_receive({&transfer, 1});
      } else {
        const std::span output =
            kind == "all_gather" ? clipped(gathered, offset * ranks, bytes * ranks) : part;
        communicator.queue(
            {.kind = Collective::kind_named(kind), .input = part, .output = output, .type = &type});
      }
    }
    run();
    result << std::fixed << began << ' ' << seconds(CLOCK_MONOTONIC);
  }

  Library nccl_;
  std::map<std::string, Communicator> communicators_;
  std::map<std::string, std::vector<std::byte>> buffers_;
  std::size_t timed_steps_ = 0;
};

void serve(const std::string& library) {
  // NCCL logs to the standard output, which therefore joins the standard error.
  std::FILE* const answers = fdopen(dup(STDOUT_FILENO), "w");
  dup2(STDERR_FILENO, STDOUT_FILENO);
  std::setvbuf(stdout, nullptr, _IONBF, 0);

  Job job(library);
  for (std::string line; std::getline(std::cin, line);) {
    std::string answer;
    try {
      std::istringstream words(line);
      std::ostringstream result;
      job.execute(words, result);
      answer = "ok " + result.str();
    } catch (const std::exception& error) {
      answer = std::string("error ") + error.what();
    }
    std::fputs((answer + '\n').c_str(), answers);
    std::fflush(answers);
  }
}

}  // namespace
}  // namespace cuda_on_cpu

int main(int argc, char** argv) try {
  if (argc != 2) throw std::invalid_argument("usage: rank LIBNCCL");
  cuda_on_cpu::serve(argv[1]);
  return 0;
} catch (const std::exception& error) {
  std::cerr << error.what() << '\n';
  return 1;
}
