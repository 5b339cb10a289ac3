#include "gradwire/nodes.h"

#include <algorithm>
#include <array>
#include <filesystem>
#include <fstream>
#include <map>
#include <string>
#include <unistd.h>

#include "base/environment.h"
#include "base/fail.h"
#include "base/hash.h"
#include "exchange/protocol/peer_error.h"

namespace gradwire {
namespace {

std::string host_name() {
  std::array<char, 256> name{};
  return gethostname(name.data(), name.size() - 1) == 0 ? name.data() : "";
}

/// Host names do not tell machines apart: containers get names of their own, or all the same one.
std::string machine_name() {
  std::string boot;
  std::ifstream file("/proc/sys/kernel/random/boot_id");
  std::getline(file, boot);
  return boot.empty() ? host_name() : boot;
}

std::string host_description() {
  std::error_code missing;
  std::string text =
      host_name() + '\n' + std::filesystem::read_symlink("/proc/self/ns/net", missing).string();
  for (const char* name : {"GROUP_RANK", "NODE_RANK", "SLURM_NODEID"})  // torchrun, Lightning, srun
    text += '\n' + environment_variable(name);
  return text;
}

std::vector<std::uint32_t> number_by(std::span<const NodeIdentity> ranks,
                                     std::uint64_t NodeIdentity::* field) {
  std::map<std::uint64_t, std::uint32_t> numbers;
  std::vector<std::uint32_t> nodes;
  for (const NodeIdentity& rank : ranks) {
    const auto next = static_cast<std::uint32_t>(numbers.size());
    nodes.push_back(numbers.try_emplace(rank.*field, next).first->second);
  }
  return nodes;
}

}  // namespace

NodeIdentity node_identity() {
  const std::string label = environment_variable("GRADWIRE_NODE");
  return {
      .label = label.empty() ? 0 : hash64(bytes_of(label)) | 1U,
      .machine = hash64(bytes_of(machine_name())),
      .host = hash64(bytes_of(host_description())),
  };
}

std::vector<std::uint32_t> find_nodes(std::span<const NodeIdentity> ranks,
                                      std::span<const std::uint32_t> job_ranks) {
  const auto has_label = [](const NodeIdentity& rank) { return rank.label != 0; };
  const auto with = std::ranges::find_if(ranks, has_label);
  const auto without = std::ranges::find_if_not(ranks, has_label);
  if (without == ranks.end()) return number_by(ranks, &NodeIdentity::label);
  if (with != ranks.end()) {
    const auto name = [&](auto at) {
      return exchange::job_rank(job_ranks, static_cast<unsigned>(at - ranks.begin()));
    };
    fail(ErrorKind::invalid_argument,
         "GRADWIRE_NODE is set on rank {} but not on rank {}; set it on all ranks or on none",
         name(with), name(without));
  }
  // The containers of a machine share its network card. On a single machine there is no such
  // link, and hosts may stand for machines, as in a test cluster.
  const std::vector<std::uint32_t> machines = number_by(ranks, &NodeIdentity::machine);
  return std::ranges::max(machines) > 0 ? machines : number_by(ranks, &NodeIdentity::host);
}

}  // namespace gradwire
