// The warnings of a GradientAverager. The library never prints, so they wait for the caller.
#pragma once

#include <algorithm>
#include <set>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

namespace gradwire::mpi {

class Advice {
 public:
  /// Texts that differ only in their numbers count as one warning, which is kept once.
  void warn(std::string_view text) {
    std::string words(text);
    std::erase_if(words, [](char c) { return (c >= '0' && c <= '9') || c == '.'; });
    if (!text.empty() && known_.insert(std::move(words)).second) waiting_.emplace_back(text);
  }

  std::vector<std::string> take() { return std::exchange(waiting_, {}); }

 private:
  std::set<std::string> known_;
  std::vector<std::string> waiting_;
};

}  // namespace gradwire::mpi
