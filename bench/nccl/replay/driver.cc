// driver LIBRARY INTERFACE PLAN DATA [PEER_DATA] replays one host's messages as NCCL's proxy thread
// would with an infinitely fast GPU. It touches no byte of them, except to compare those that
// arrive with PEER_DATA. Standard input is a socket to the other host's driver. For each step it
// prints
//
//     step SECONDS CPU_SECONDS MESSAGE_BYTES WIRE_BYTES
#include <algorithm>
#include <chrono>
#include <ctime>
#include <deque>
#include <fcntl.h>
#include <filesystem>
#include <iostream>
#include <thread>
#include <unistd.h>

#include <sys/mman.h>
#include <sys/socket.h>

#include "network.h"
#include "plan.h"

namespace replay {
namespace {

using Clock = std::chrono::steady_clock;
using Seconds = std::chrono::duration<double>;

constexpr std::size_t kRingBytes = std::size_t{4} << 20U;

std::span<char> map_memory(std::size_t bytes, int access, int file) {
  const int flags =
      file < 0 ? MAP_PRIVATE | MAP_POPULATE | MAP_ANONYMOUS : MAP_PRIVATE | MAP_POPULATE;
  void* const memory = ::mmap(nullptr, bytes, access, flags, file, 0);
  if (memory == MAP_FAILED) throw std::system_error(errno, std::generic_category(), "mmap");
  return {static_cast<char*>(memory), bytes};
}

std::span<char> map_file(const std::string& path) {
  const int file = ::open(path.c_str(), O_RDONLY);  // NOLINT(cppcoreguidelines-pro-type-vararg)
  if (file < 0) throw std::system_error(errno, std::generic_category(), path);
  return map_memory(std::filesystem::file_size(path), PROT_READ, file);
}

std::span<char> part_of(std::span<char> data, const Message& message) {
  if (message.offset + message.bytes > data.size())
    throw std::runtime_error("the recorded data is incomplete");
  return data.subspan(message.offset, message.bytes);
}

/// This also serves as a barrier.
Handle swap_with_peer(Handle handle = {}) {
  if (::send(STDIN_FILENO, &handle, sizeof handle, MSG_NOSIGNAL) != sizeof handle ||
      ::recv(STDIN_FILENO, &handle, sizeof handle, MSG_WAITALL) != sizeof handle)
    throw std::runtime_error("the other host has failed");
  return handle;
}

class Driver {
 public:
  Driver(const std::string& library, std::size_t channels, std::span<char> data,
         std::span<char> expected)
      : network_(library), channels_(channels), data_(data), expected_(expected) {
    for (Channel& channel : channels_) {
      Handle handle{};
      void* const listener = network_.listen(handle);
      handle = swap_with_peer(handle);
      while (channel.sender == nullptr || channel.receiver == nullptr) {
        if (channel.sender == nullptr) channel.sender = network_.connect(handle);
        if (channel.receiver == nullptr) channel.receiver = network_.accept(listener);
      }
    }
  }

  /// Returns the bytes of the messages that were sent.
  std::size_t run(const Step& step) {
    sent_bytes_ = 0;
    for (const Collective& collective : step) run(collective);
    return sent_bytes_;
  }

  void close() {
    for (const Channel& channel : channels_) network_.close(channel.sender, channel.receiver);
  }

 private:
  struct Channel {
    void* sender = nullptr;
    void* receiver = nullptr;
    std::deque<void*> sends, receives;   ///< the open requests
    std::size_t sent = 0, received = 0;  ///< in this collective
    std::size_t first_slot = 0;
    std::span<char> ring = map_memory(kRingBytes, PROT_READ | PROT_WRITE, -1);
  };

  void run(const Collective& collective) {
    for (bool is_open = true; is_open;) {
      is_open = false;
      bool has_advanced = false;
      for (const auto& [index, transfer] : collective) {
        Channel& channel = channels_.at(index);
        has_advanced |= advance_receives(channel, transfer);
        has_advanced |= advance_sends(channel, transfer);
        is_open |=
            channel.sent < transfer.sends.size() || channel.received < transfer.receives.size();
      }
      if (!has_advanced) std::this_thread::yield();
    }
    for (Channel& channel : channels_) {
      channel.first_slot += channel.received;
      channel.sent = channel.received = 0;
    }
  }

  // Like NCCL, each turn either posts one request or tests the oldest.
  bool advance_sends(Channel& channel, const Transfer& transfer) {
    const std::size_t next = channel.sent + channel.sends.size();
    if (next < transfer.sends.size() && channel.sends.size() < transfer.window &&
        channel.received >= transfer.sends[next].prior_receives) {
      if (void* request = network_.send(channel.sender, part_of(data_, transfer.sends[next]))) {
        channel.sends.push_back(request);
        return true;
      }
    }
    if (channel.sends.empty() || !network_.test(channel.sends.front())) return false;
    channel.sends.pop_front();
    sent_bytes_ += transfer.sends[channel.sent++].bytes;
    return true;
  }

  bool advance_receives(Channel& channel, const Transfer& transfer) {
    const auto slot = [&](std::size_t index) {
      const std::size_t bytes = std::min(transfer.ring_bytes, kRingBytes) / transfer.window;
      return channel.ring.subspan((channel.first_slot + index) % transfer.window * bytes, bytes);
    };
    const std::size_t next = channel.received + channel.receives.size();
    if (next < transfer.receives.size() && channel.receives.size() < transfer.window) {
      if (void* request = network_.receive(channel.receiver, slot(next))) {
        channel.receives.push_back(request);
        return true;
      }
    }
    if (channel.receives.empty()) return false;
    const std::optional<std::size_t> bytes = network_.test(channel.receives.front());
    if (!bytes) return false;
    const Message& message = transfer.receives[channel.received];
    if (!expected_.empty() &&
        std::string_view(slot(channel.received).data(), *bytes) !=
            std::string_view(part_of(expected_, message).data(), message.bytes))
      throw std::runtime_error("the message at byte " + std::to_string(message.offset) +
                               " differs");
    channel.receives.pop_front();
    ++channel.received;
    return true;
  }

  Network network_;
  std::vector<Channel> channels_;
  std::span<char> data_, expected_;
  std::size_t sent_bytes_ = 0;
};

std::size_t received_bytes(const std::string& interface) {
  std::size_t bytes = 0;
  if (!(std::ifstream("/sys/class/net/" + interface + "/statistics/rx_bytes") >> bytes))
    throw std::runtime_error("there is no interface " + interface);
  return bytes;
}

void replay(const std::vector<std::string>& arguments) {
  if (arguments.size() < 4)
    throw std::runtime_error("usage: driver LIBRARY INTERFACE PLAN DATA [PEER_DATA]");
  const Plan plan = read_plan(arguments[2]);
  Driver driver(arguments[0], plan.channels, map_file(arguments[3]),
                arguments.size() > 4 ? map_file(arguments[4]) : std::span<char>());
  for (const Step& step : plan.steps) {
    const std::size_t wire_start = received_bytes(arguments[1]);
    swap_with_peer();
    const std::clock_t cpu_start = std::clock();
    const Clock::time_point start = Clock::now();
    const std::size_t sent_bytes = driver.run(step);
    const Seconds time = Clock::now() - start;
    const Seconds cpu(static_cast<double>(std::clock() - cpu_start) / CLOCKS_PER_SEC);
    std::cout << "step " << time.count() << ' ' << cpu.count() << ' ' << sent_bytes << ' '
              << received_bytes(arguments[1]) - wire_start << '\n';
  }
  std::cout.flush();
  swap_with_peer();
  driver.close();
}

}  // namespace
}  // namespace replay

int main(int count, char** arguments) {
  try {
    replay::replay({arguments + 1, arguments + count});
    return 0;
  } catch (const std::exception& error) {
    std::cerr << error.what() << '\n';
    return 1;
  }
}
