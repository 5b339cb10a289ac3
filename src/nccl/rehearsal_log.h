// The file in which a rank leaves its records for `gradwire nccl --rehearse`.
//
// It has one JSON record per line: the first one, one for each second in which the rank has sent
// data, and the last one. The command reads it after the job has ended.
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

  /// Appends the line if it is due. After a failure it writes no more, and the job goes on.
  void add(const std::string& line, std::uint64_t sent_bytes, bool is_last);

 private:
  std::string path_;
  std::size_t lines_ = 0, file_bytes_ = 0;
  std::uint64_t sent_bytes_ = 0;
};

}  // namespace gradwire::nccl
