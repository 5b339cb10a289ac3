// Warnings about a training run. The library never prints, so they wait for the caller.
#pragma once

#include <algorithm>
#include <mutex>
#include <set>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace gradwire::training {

/// Any thread may call it.
class Advice {
 public:
  /// Takes a warning on each line. Those that differ only in their numbers are kept once.
  void warn(std::string_view lines) {
    const std::scoped_lock lock(mutex_);
    while (!lines.empty()) {
      const std::string_view text = lines.substr(0, lines.find('\n'));
      lines.remove_prefix(std::min(text.size() + 1, lines.size()));
      std::string words(text);
      std::erase_if(words, [](char c) { return (c >= '0' && c <= '9') || c == '.'; });
      if (!text.empty() && known_.insert(std::move(words)).second) waiting_.emplace_back(text);
    }
  }

  std::vector<std::string> take() {
    const std::scoped_lock lock(mutex_);
    return std::exchange(waiting_, {});
  }

 private:
  std::mutex mutex_;
  std::set<std::string> known_;
  std::vector<std::string> waiting_;
};

}  // namespace gradwire::training
