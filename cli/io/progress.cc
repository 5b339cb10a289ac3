#include "io/progress.h"

#include <algorithm>
#include <chrono>
#include <condition_variable>
#include <mutex>
#include <optional>
#include <unistd.h>
#include <utility>

#include <fmt/format.h>
#include <sys/ioctl.h>

#include "io/errors.h"

namespace gradwire::cli {
namespace {

using Clock = std::chrono::steady_clock;

constexpr const char* kEraseLine = "\r\x1b[K";

struct Bar {
  std::string label;
  std::uint64_t total_bytes = 0, done_bytes = 0;
  Clock::time_point start = Clock::now();
};

struct Screen {
  std::mutex mutex;
  std::condition_variable ended;
  bool is_ended = false, is_drawn = false;
  std::optional<Bar> bar;

  void erase() {
    if (std::exchange(is_drawn, false)) std::fputs(kEraseLine, stderr);
  }
};

Screen& screen() {
  static Screen instance;
  return instance;
}

double seconds_since(Clock::time_point start) {
  return std::chrono::duration<double>(Clock::now() - start).count();
}

std::string bar_text(const Bar& bar) {
  constexpr std::size_t kBarWidth = 24;
  const auto done = static_cast<double>(bar.done_bytes);
  const double share = std::min(1.0, done / std::max(1.0, static_cast<double>(bar.total_bytes)));
  const auto filled = static_cast<std::size_t>(share * kBarWidth);
  return fmt::format("{} [{}{}] {:3.0f} %  {:.0f} MB/s", bar.label, std::string(filled, '#'),
                     std::string(kBarWidth - filled, '.'), share * 100,
                     done / 1e6 / std::max(seconds_since(bar.start), 1e-3));
}

/// Cuts the start off a line that would wrap, which could not be erased.
std::string_view fitted(std::string_view line) {
  winsize size = {};
  const bool has_width = ::ioctl(STDERR_FILENO, TIOCGWINSZ, &size) == 0 && size.ws_col > 0;
  const std::size_t width = has_width ? size.ws_col : 80;
  while (line.size() >= width || (!line.empty() && (line.front() & 0xc0) == 0x80))
    line.remove_prefix(1);
  return line;
}

void draw_until_ended(const std::string& command, Clock::time_point start) {
  using std::chrono::milliseconds;
  Screen& shown = screen();
  std::unique_lock lock(shown.mutex);
  Clock::time_point next = start + milliseconds(1000);
  while (!shown.ended.wait_until(lock, next, [&] { return shown.is_ended; })) {
    const std::string line = fmt::format("{}  {:.0f} s", shown.bar ? bar_text(*shown.bar) : command,
                                         seconds_since(start));
    std::fputs(fmt::format("{}{}", kEraseLine, fitted(line)).c_str(), stderr);
    shown.is_drawn = true;
    next = Clock::now() + milliseconds(200);
  }
  shown.erase();
}

}  // namespace

StatusLine::StatusLine(const std::string& command) {
  if (::isatty(STDERR_FILENO) != 0) drawer_ = std::thread(draw_until_ended, command, Clock::now());
}

StatusLine::~StatusLine() {
  if (!drawer_.joinable()) return;
  {
    const std::scoped_lock lock(screen().mutex);
    screen().is_ended = true;
  }
  screen().ended.notify_one();
  drawer_.join();
}

Progress::Progress(const std::string& label, std::uint64_t total_bytes) {
  const std::scoped_lock lock(screen().mutex);
  screen().bar = Bar{printable(label), total_bytes};
}

Progress::~Progress() {
  const std::scoped_lock lock(screen().mutex);
  screen().bar.reset();
}

void Progress::advance(std::uint64_t bytes) {
  const std::scoped_lock lock(screen().mutex);
  screen().bar->done_bytes += bytes;
}

void write_lines(std::FILE* stream, std::string_view text) {
  const std::scoped_lock lock(screen().mutex);
  screen().erase();
  std::fwrite(text.data(), 1, text.size(), stream);
}

}  // namespace gradwire::cli
