// What a rank needs as its group grows, measured on real processes.
#include <atomic>
#include <fstream>
#include <iostream>
#include <thread>
#include <unistd.h>

#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/wait.h>

#include "support/tcp_testing.h"
#include "support/trials_testing.h"

namespace gradwire {
namespace {

constexpr unsigned kMaxProcesses = 32;

/// What a rank has added to its process.
struct Usage {
  long threads = 0;
  long kibibytes = 0;
};

/// The processes share this memory.
struct Board {
  std::array<std::uint16_t, kMaxProcesses> ports{};
  std::array<Usage, kMaxProcesses> usage{};
  std::atomic<unsigned> listening = 0, finished = 0;
};

long process_status(const std::string& field) {
  std::ifstream status("/proc/self/status");
  for (std::string line; std::getline(status, line);)
    if (line.starts_with(field)) return std::stol(line.substr(field.size()));
  throw std::runtime_error("/proc/self/status has no " + field);
}

void await_all(std::atomic<unsigned>& count, unsigned world) {
  for (++count; count < world;) std::this_thread::sleep_for(std::chrono::milliseconds(2));
}

bool run_rank(Board& board, unsigned rank, unsigned world, unsigned sockets) {
  const Usage before{
      .threads = process_status("Threads:"),
      .kibibytes = process_status("RssAnon:"),
  };
  testing::TcpRank own(rank, world);
  board.ports.at(rank) = own.group().port();
  await_all(board.listening, world);
  testing::TcpAddresses addresses;
  for (unsigned r = 0; r < world; ++r) addresses.emplace_back("127.0.0.1", board.ports.at(r));
  own.connect(addresses, sockets);
  bool is_right = true;
  for (int step = 0; step < 2 && is_right; ++step) is_right = own.all_reduce(1U << 20U).empty();
  board.usage.at(rank) = {
      .threads = process_status("Threads:") - before.threads,
      .kibibytes = process_status("RssAnon:") - before.kibibytes,
  };
  await_all(board.finished, world);
  return is_right;
}

/// Returns the most that any rank needs for all-reduces of 4 MiB.
Usage most_usage(unsigned world, unsigned sockets) {
  void* const memory =
      ::mmap(nullptr, sizeof(Board), PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
  Board& board = *new (memory) Board;
  std::vector<pid_t> children;
  for (unsigned rank = 0; rank < world; ++rank) {
    if (children.emplace_back(::fork()) != 0) continue;
    ::alarm(200);
    try {
      ::_exit(run_rank(board, rank, world, sockets) ? 0 : 1);
    } catch (...) {
      ::_exit(2);
    }
  }
  Usage most;
  for (unsigned rank = 0; rank < world; ++rank) {
    int status = -1;
    ::waitpid(children[rank], &status, 0);
    EXPECT_EQ(status, 0) << "rank " << rank;
    most.threads = std::max(most.threads, board.usage.at(rank).threads);
    most.kibibytes = std::max(most.kibibytes, board.usage.at(rank).kibibytes);
  }
  ::munmap(memory, sizeof(Board));
  std::cout << formatted("{} processes, {} sockets per peer: {} thread, {:.1f} MiB\n", world,
                         sockets, most.threads, static_cast<double>(most.kibibytes) / 1024);
  return most;
}

TEST(TcpProcesses, ThreadsAndMemoryDoNotGrowWithPeersOrSockets) {
#ifdef __SANITIZE_THREAD__
  GTEST_SKIP() << "a sanitizer adds threads and memory";
#endif
  if (gradwire::testing::has_address_sanitizer()) GTEST_SKIP() << "a sanitizer adds memory";
  for (const auto& [world, sockets] : {std::pair{2U, 1U}, {2U, 16U}, {32U, 1U}, {32U, 4U}}) {
    const Usage usage = most_usage(world, sockets);
    EXPECT_EQ(usage.threads, 1);
    EXPECT_LT(usage.kibibytes, 32 * 1024);
  }
}

}  // namespace
}  // namespace gradwire
