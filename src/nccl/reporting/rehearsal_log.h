// The file in which a rank leaves its records for `gradwire nccl --rehearse`.
//
// It has one JSON record per line: the first one, one for each second in which the rank has had
// traffic, and the last one. Each has the further field "rehearsal", with the rank's node if it has
// joined one. The command reads the file after the job has ended.
#pragma once

#include <cstdint>
#include <string>

namespace gradwire::nccl {

class RehearsalLog {
 public:
  /// This one writes nothing.
  RehearsalLog() = default;
  /// Names a new file for this process, if the job is a rehearsal.
  static RehearsalLog for_this_process();

  /// Appends the record if it is due. After a failure it writes no more, and the job goes on.
  void add(const std::string& record, std::uint64_t traffic_bytes, bool is_last);

 private:
  std::string path_;
  std::size_t file_bytes_ = 0;
  std::uint64_t traffic_bytes_ = 0;
};

}  // namespace gradwire::nccl
