#include "node.h"

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <fcntl.h>
#include <unistd.h>

#include <sys/mman.h>

namespace slow_motion {
namespace {

Node* map_node() {
  const char* const path = std::getenv("SLOW_MOTION_NODE");  // NOLINT(concurrency-mt-unsafe)
  const int file = ::open(path != nullptr ? path : "", O_RDWR | O_CLOEXEC);  // NOLINT(*-vararg)
  void* const address = ::mmap(nullptr, sizeof(Node), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  if (address == MAP_FAILED) {
    std::perror("slow motion: cannot map the file SLOW_MOTION_NODE");
    std::abort();
  }
  ::close(file);
  return static_cast<Node*>(address);
}

}  // namespace

Node& node() {
  static Node* const mapped = map_node();  // NOLINT(*-avoid-non-const-global-variables)
  return *mapped;
}

double crowding() {
  const auto threads = static_cast<double>(node().running_threads + node().job_threads);
  return std::max(threads / static_cast<double>(node().cores), 1.0);
}

std::string processor_statistics(Nanoseconds now) {
  const Node& own = node();
  const Nanoseconds idle = ((own.cores - own.job_threads) * now - own.busy) / own.factor;
  const std::int64_t ticks =
      std::max<Nanoseconds>(idle, 0) / (1'000'000'000 / ::sysconf(_SC_CLK_TCK));
  std::string text = "cpu\n";
  for (std::int64_t core = 0; core < own.cores; ++core) {
    text += "cpu" + std::to_string(kFirstCore + core) + " 0 0 0 " +
            std::to_string(1 + (ticks + core) / own.cores) + " 0\n";
  }
  return text;
}

}  // namespace slow_motion
