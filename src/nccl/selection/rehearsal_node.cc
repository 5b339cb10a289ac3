#include "nccl/selection/rehearsal_node.h"

#include <algorithm>
#include <array>
#include <atomic>
#include <charconv>
#include <fstream>

#include <sys/stat.h>

#include "base/environment.h"
#include "base/formatted.h"
#include "base/hash.h"
#include "transport/sockets/address.h"

namespace gradwire::nccl {
namespace {

std::atomic<bool>& has_nccl_asked() {
  static std::atomic<bool> value = false;
  return value;
}

std::optional<unsigned> launchers_number(const char* name) {
  const std::string text = environment_variable(name);
  unsigned value = 0;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), value);
  return error == std::errc() && *end == '\0' ? std::optional(value) : std::nullopt;
}

/// Processes that NCCL would not connect through shared memory must keep different host ids.
std::uint64_t shared_memory_domain() {
  std::string host = environment_variable("NCCL_HOSTID");
  if (host.empty()) {
    std::ifstream("/proc/sys/kernel/random/boot_id") >> host;
    host += transport::host_name();
  }
  struct stat folder{};
  if (::stat("/dev/shm", &folder) == 0) host += formatted(" {}", folder.st_dev);
  return hash64(bytes_of(std::span(host)));
}

std::optional<RehearsalNode> choose_rehearsal_node() {
  if (!does_nccl_ask() || environment_variable("NCCL_GRADWIRE_TWO_NODES") != "1") return {};
  const auto number = launchers_number;
  // On one machine, the local and the global numbers are equal. But Lightning sets only one of
  // each, and a launcher that shows each rank a single GPU makes every local rank 0. PyTorch's
  // variables come first, because its launchers also run inside the others.
  const std::array places{
      std::pair(std::max(number("RANK"), number("LOCAL_RANK")),
                std::max(number("WORLD_SIZE"), number("LOCAL_WORLD_SIZE"))),
      std::pair(number("OMPI_COMM_WORLD_RANK"), number("OMPI_COMM_WORLD_SIZE")),
      std::pair(number("PMI_RANK"), number("PMI_SIZE")),
      std::pair(number("SLURM_PROCID"), number("SLURM_STEP_NUM_TASKS")),
  };
  for (const auto& [rank, ranks] : places) {
    // A launcher that has started one process does not know how many ranks that one spawns.
    if (!rank || !ranks || *ranks < 2) continue;
    const int half = *rank < *ranks - *ranks / 2 ? 0 : 1;
    return RehearsalNode{
        .host_id = formatted("rehearsal{}-{:x}", half, shared_memory_domain()),
        .rank = *rank,
        .ranks = *ranks,
    };
  }
  return {};
}

}  // namespace

const char* rehearsal_value(std::string_view name) {
  has_nccl_asked() = true;
  // NCCL asks for these only when it creates a communicator. Other questions can come before a
  // script has forked its ranks or set their variables, so they must not cause the choice.
  if (name == "NCCL_HOSTID") {
    const std::optional<RehearsalNode>& node = rehearsal_node();
    return node ? node->host_id.c_str() : nullptr;
  }
  if (name == "NCCL_SHM_DISABLE" && rehearsal_node()) return "0";
  // NCCL would prefer a fast network card to shared memory, even within a node.
  if (name == "NCCL_NET_DISABLE_INTRA" && rehearsal_node()) return "1";
  // The command has set this too, but a launch script may name the machine's file again.
  if (name == "NCCL_GRAPH_FILE" && !environment_variable("NCCL_GRADWIRE_TWO_NODES").empty())
    return "/dev/null";
  return nullptr;
}

bool does_nccl_ask() noexcept { return has_nccl_asked(); }

const std::optional<RehearsalNode>& rehearsal_node() {
  // It is never destroyed, because NCCL's threads may still ask while the process exits.
  static const auto& node = *new std::optional<RehearsalNode>(choose_rehearsal_node());
  return node;
}

}  // namespace gradwire::nccl
