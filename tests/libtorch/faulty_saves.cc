// Fails or kills a save of two averagers at each of its file operations in turn, on each rank:
//   faulty_saves FOLDER
// A killed rank's later operations all fail without effect, which leaves the folder as its death
// would. The file system cannot rename, and loses a file whose `close` fails, as a bucket does.
#include <atomic>
#include <cerrno>
#include <cmath>
#include <fcntl.h>
#include <iostream>
#include <unistd.h>

#include <sys/syscall.h>

#include "gradwire/averager.h"

namespace {

namespace fs = std::filesystem;
using Bytes = std::vector<std::uint8_t>;
using gradwire::mpi::GradientAverager;

struct Faults {
  std::atomic<bool> is_armed = false;
  bool kills = false;
  int left = 0;  ///< So many operations still succeed.
};

Faults& faults() {
  static Faults instance;
  return instance;
}

bool fails(const fs::path& path) {
  if (!faults().is_armed || path.native().find("/bucket") == std::string::npos) return false;
  errno = EIO;
  --faults().left;
  return faults().left == -1 || (faults().left < 0 && faults().kills);
}

fs::path path_of(int descriptor) {
  std::error_code error;
  if (!faults().is_armed) return {};
  return fs::read_symlink("/proc/self/fd/" + std::to_string(descriptor), error);
}

}  // namespace

// NOLINTBEGIN(*-vararg, *-narrowing-conversions, *-use-internal-linkage, *-no-assembler, *-bitwise)
int faulty_open(const char* path, int flags, mode_t mode) __asm__("open");
int faulty_open(const char* path, int flags, mode_t mode) {
  return fails(path) ? -1 : syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}

ssize_t faulty_write(int descriptor, const void* data, std::size_t size) __asm__("write");
ssize_t faulty_write(int descriptor, const void* data, std::size_t size) {
  if (!fails(path_of(descriptor))) return syscall(SYS_write, descriptor, data, size);
  if (faults().left == -1) syscall(SYS_write, descriptor, data, size / 2);
  return -1;
}

int faulty_fsync(int descriptor) __asm__("fsync");
int faulty_fsync(int descriptor) { return fails(path_of(descriptor)) ? -1 : 0; }

int faulty_close(int descriptor) __asm__("close");
int faulty_close(int descriptor) {
  const fs::path path = path_of(descriptor);
  const bool is_lost = (fcntl(descriptor, F_GETFL) & O_ACCMODE) != O_RDONLY && fails(path);
  if (is_lost && !faults().kills) syscall(SYS_unlinkat, AT_FDCWD, path.c_str(), 0);
  const int result = syscall(SYS_close, descriptor);
  return is_lost ? -1 : result;
}

int faulty_remove(const char* path) __asm__("remove");
int faulty_remove(const char* path) {
  if (fails(path)) return -1;
  return syscall(SYS_unlinkat, AT_FDCWD, path, fs::is_directory(path) ? AT_REMOVEDIR : 0);
}

int faulty_rename(const char* from, const char* to) __asm__("rename");
int faulty_rename(const char* /*from*/, const char* /*to*/) { return errno = ENOSYS, -1; }
// NOLINTEND(*-vararg, *-narrowing-conversions, *-use-internal-linkage, *-no-assembler, *-bitwise)

namespace {

int own_rank() {
  int rank = 0;
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  return rank;
}

struct Job {
  GradientAverager lossy{MPI_COMM_WORLD, "topk", {{.name = "w", .shape = {200, 100}}}};
  GradientAverager exact{MPI_COMM_WORLD, "hhuff", {{.name = "w", .shape = {200, 100}}}};
  Bytes first, second;

  std::vector<gradwire::mpi::NamedAverager> both() {
    return {
        {.name = "lossy", .averager = &lossy, .model = &first},
        {.name = "exact", .averager = &exact, .model = &second},
    };
  }
  std::vector<Bytes> state() const { return {lossy.save(), exact.save(), first, second}; }
  void step() {
    std::vector<float> gradient(20000);
    for (std::size_t i = 0; i < gradient.size(); ++i)
      gradient[i] =
          std::sin(static_cast<float>(i + first.size()) + 0.5F * static_cast<float>(own_rank()));
    lossy.average(gradient);
    exact.average(gradient);
    first.push_back(1);
    second.push_back(2);
  }
};

void require(bool holds, const char* problem) {
  if (!holds) throw std::logic_error(problem);
}

/// Returns whether the save has come as far as the fault.
bool meets_fault(const fs::path& folder, int victim, bool kills, int operation, bool is_first) {
  if (own_rank() == 0) fs::remove_all(folder);
  Job job;
  if (!is_first) {
    job.step();
    save_checkpoint(folder, job.both());
  }
  const std::vector<Bytes> previous = job.state();
  job.step();
  faults().kills = kills;
  faults().left = operation;
  faults().is_armed = own_rank() == victim;
  bool has_saved = true;
  try {
    save_checkpoint(folder, job.both());
  } catch (const gradwire::Error& error) {
    require(error.kind() == gradwire::ErrorKind::io, error.what());
    has_saved = false;
  }
  faults().is_armed = false;
  int has_met = faults().left < 0 ? 1 : 0;
  MPI_Bcast(&has_met, 1, MPI_INT, victim, MPI_COMM_WORLD);

  Job resumed;
  load_checkpoint(folder, resumed.both());
  require(resumed.state() == job.state() || (!has_saved && resumed.state() == previous),
          "neither checkpoint has resumed");
  save_checkpoint(folder, resumed.both());
  int ranks = 0;
  MPI_Comm_size(MPI_COMM_WORLD, &ranks);
  require(own_rank() != 0 || std::distance(fs::directory_iterator(folder), {}) == 2 + ranks,
          "files of a failed save are left");
  return has_met != 0;
}

}  // namespace

int main(int argc, char** argv) {
  MPI_Init(&argc, &argv);
  const fs::path folder = fs::path(argv[1]) / "bucket";
  std::string place;
  try {
    for (const int victim : {0, 1}) {
      for (const bool kills : {false, true}) {
        for (const bool is_first : {false, true}) {
          int operation = 0;
          for (;; ++operation) {
            place = "rank " + std::to_string(victim) + (kills ? " killed" : " failed") +
                    (is_first ? " in its first save" : "") + " at " + std::to_string(operation);
            if (!meets_fault(folder, victim, kills, operation, is_first)) break;
          }
          if (own_rank() == 0) std::cout << operation << " operations\n";
        }
      }
    }
  } catch (const std::exception& error) {
    std::cerr << place << ": " << error.what() << '\n';
    MPI_Abort(MPI_COMM_WORLD, 1);
  }
  MPI_Finalize();
}
