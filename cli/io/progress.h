// The status line on stderr, and text that must not run into it.
#pragma once

#include <cstdint>
#include <cstdio>
#include <string>
#include <string_view>
#include <thread>

namespace gradwire::cli {

/// While it lives, and from its second second on, a terminal shows the elapsed time and the current
/// Progress. A thread draws them, so they also appear during one long call or wait.
class StatusLine {
 public:
  explicit StatusLine(const std::string& command);
  ~StatusLine();
  StatusLine(const StatusLine&) = delete;
  StatusLine& operator=(const StatusLine&) = delete;
  StatusLine(StatusLine&&) = delete;
  StatusLine& operator=(StatusLine&&) = delete;

 private:
  std::thread drawer_;
};

/// The bar of the status line. One at a time.
class Progress {
 public:
  Progress(const std::string& label, std::uint64_t total_bytes);
  ~Progress();
  Progress(const Progress&) = delete;
  Progress& operator=(const Progress&) = delete;
  Progress(Progress&&) = delete;
  Progress& operator=(Progress&&) = delete;

  void advance(std::uint64_t bytes);
};

/// Erases the status line, then writes whole lines of text.
void write_lines(std::FILE* stream, std::string_view text);

}  // namespace gradwire::cli
