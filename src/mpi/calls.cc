#include "mpi/calls.h"

#include <array>
#include <chrono>
#include <climits>
#include <thread>

#include "base/fail.h"
#include "base/never_destroyed.h"

namespace gradwire::mpi {

void check(int code, const char* call) {
  if (code == MPI_SUCCESS) return;
  std::array<char, MPI_MAX_ERROR_STRING> text{};
  int length = 0;
  MPI_Error_string(code, text.data(), &length);
  throw Broken(formatted("{} failed: {}", call, text.data()));
}

bool is_finalized() {
  int finalized = 0;
  MPI_Finalized(&finalized);
  return finalized != 0;
}

int thread_level() {
  int level = MPI_THREAD_SINGLE;
  MPI_Query_thread(&level);
  return level;
}

std::unique_lock<std::recursive_mutex> take_turn() {
  static NeverDestroyed<std::recursive_mutex> mutex;
  static const bool allows_concurrent_calls = thread_level() == MPI_THREAD_MULTIPLE;
  if (allows_concurrent_calls) return {};
  return std::unique_lock(*mutex);
}

int to_int(std::size_t bytes) {
  if (bytes > INT_MAX)
    fail(ErrorKind::limit, "piece_elements: a message of {} bytes, MPI allows {}", bytes, INT_MAX);
  return static_cast<int>(bytes);
}

bool all_ended(MPI_Request* requests, std::size_t n) {
  int ended = 0;
  check(MPI_Testall(to_int(n), requests, &ended, MPI_STATUSES_IGNORE), "MPI_Testall");
  return ended != 0;
}

void back_off(unsigned idle_rounds) {
  constexpr unsigned kPatience = 2000;
  if (idle_rounds < kPatience) {
    std::this_thread::yield();
  } else {
    std::this_thread::sleep_for(std::chrono::microseconds(20));
  }
}

}  // namespace gradwire::mpi
