#include "base/cgroups.h"

#include <fstream>
#include <iterator>
#include <sstream>

namespace gradwire {
namespace {

bool lists_controller(const std::string& list, const std::string& controller) {
  return ("," + list + ",").find("," + controller + ",") != std::string::npos;
}

/// Returns where a hierarchy is mounted, and the path of `group` below that. A container often
/// mounts only its own part of the hierarchy. Version 2 has no controller.
std::pair<std::filesystem::path, std::filesystem::path> locate_cgroup(
    const std::string& controller, const std::filesystem::path& group,
    const std::filesystem::path& root) {
  std::pair found(root / "sys/fs/cgroup" / controller, group.relative_path());
  std::ifstream mounts(root / "proc/self/mountinfo");
  for (std::string line; std::getline(mounts, line);) {
    if (line.find(controller.empty() ? " - cgroup2 " : " - cgroup ") == std::string::npos) continue;
    // A line is "ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE SOURCE OPTIONS".
    std::istringstream words(line);
    const std::vector<std::string> fields(std::istream_iterator<std::string>(words), {});
    if (fields.size() < 5 || (!controller.empty() && !lists_controller(fields.back(), controller)))
      continue;
    const std::filesystem::path below = group.lexically_relative(fields[3]);
    if (below.empty() || *below.begin() == "..") continue;
    // A later mount may cover an earlier one.
    const std::filesystem::path mount = root / fields[4].substr(1);
    if (std::error_code error; std::filesystem::exists(mount / below, error))
      found = {mount, below == "." ? "" : below};
  }
  return found;
}

}  // namespace

std::vector<std::filesystem::path> cgroup_folders(const std::string& controller,
                                                  const std::filesystem::path& root) {
  std::vector<std::filesystem::path> folders;
  std::ifstream memberships(root / "proc/self/cgroup");
  for (std::string line; std::getline(memberships, line);) {
    // A line is "ID:CONTROLLERS:PATH". Version 2 lists no controllers.
    const std::size_t first = line.find(':');
    const std::size_t second = line.find(':', first + 1);
    if (second == std::string::npos) continue;
    const std::string listed = line.substr(first + 1, second - first - 1);
    if (!listed.empty() && !lists_controller(listed, controller)) continue;
    auto [mount, group] =
        locate_cgroup(listed.empty() ? "" : controller, line.substr(second + 1), root);
    for (; !group.empty(); group = group.parent_path()) folders.push_back(mount / group);
    folders.push_back(mount / "");
  }
  return folders;
}

}  // namespace gradwire
