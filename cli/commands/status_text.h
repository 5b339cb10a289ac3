// The text of gradwire status: each job's totals, followed by its processes.
#pragma once

#include <cstdint>
#include <string>
#include <vector>

#include <nlohmann/json_fwd.hpp>

namespace gradwire::cli {

using RankRecord = nlohmann::ordered_json;

/// What one process reports about all ranks of its job that it can see.
struct NodeView {
  std::vector<std::string> members;
  int ranks = 0;
  std::uint64_t sent_bytes = 0, wire_bytes = 0, received_bytes = 0, received_wire_bytes = 0;
  std::string summary;
  std::string details;  ///< the lines about savings and causes
};

struct ProcessStatus {
  std::string job;  ///< It is empty if the plugin is too old to report on its node.
  std::string job_heading;
  NodeView node;
  std::string text;
};

std::string rounded_size(double bytes);
/// Returns a line break, followed by the indented label and the text in a column.
std::string labeled_line(const char* label, const std::string& line);

/// Throws RankRecord::exception if a field is missing or has the wrong type.
ProcessStatus read_process_status(int process, const RankRecord& record);
std::string describe_jobs(const std::vector<ProcessStatus>& processes);

}  // namespace gradwire::cli
