// The messages of one host, as recording.py writes them.
#pragma once

#include <fstream>
#include <map>
#include <stdexcept>
#include <string>
#include <vector>

namespace replay {

struct Message {
  std::size_t offset = 0;  ///< in the sender's data
  std::size_t bytes = 0;
  std::size_t prior_receives = 0;  ///< how many of the transfer's receives a send waits for
};

/// One channel's part of a collective.
struct Transfer {
  std::size_t window = 0;  ///< the limit of open requests in each direction
  std::size_t ring_bytes = 0;
  std::vector<Message> sends, receives;
};

using Collective = std::map<std::size_t, Transfer>;  ///< by channel
using Step = std::vector<Collective>;

struct Plan {
  std::size_t channels = 0;
  std::vector<Step> steps;
};

/// A list is its length followed by its items.
inline Plan read_plan(const std::string& path) {
  std::ifstream file(path);
  const auto number = [&] {
    std::size_t value = 0;
    if (!(file >> value)) throw std::runtime_error(path + " is missing or incomplete");
    return value;
  };
  const auto list = [&](const auto& item) {
    std::vector<decltype(item())> items;
    for (std::size_t left = number(); left > 0; --left) items.push_back(item());
    return items;
  };
  const auto message = [&] {
    return Message{.offset = number(), .bytes = number(), .prior_receives = number()};
  };
  const auto collective = [&] {
    Collective transfers;
    for (std::size_t left = number(); left > 0; --left) {
      Transfer& transfer = transfers[number()];
      transfer.window = number();
      transfer.ring_bytes = number();
      transfer.sends = list(message);
      transfer.receives = list(message);
    }
    return transfers;
  };
  return {.channels = number(), .steps = list([&] { return list(collective); })};
}

}  // namespace replay
