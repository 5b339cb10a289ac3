// NCCL's socket transport: it writes a message's size and bytes, and the send is done when the
// kernel has them. Several sockets take equal parts of it in turn, which helper threads move
// (ncclNetSocketTest in src/transport/net_socket.cc).
#include <algorithm>

#include "channel.h"

namespace gradwire::simulator {
namespace {

constexpr std::size_t kSizeBytes = 4;
constexpr std::size_t kMinTaskBytes = std::size_t{64} << 10U;

/// The sockets and threads of a sender or a receiver.
class SocketEnd {
 public:
  using Move = std::size_t (Network::*)(int, std::size_t);

  SocketEnd(Machine& machine, Move move, std::size_t helpers)
      : machine_(&machine), move_(move), helper_count_(helpers) {}

  void add(int socket) { lanes_.emplace_back().socket = socket; }
  std::size_t size() const { return lanes_.size(); }
  int socket(std::size_t lane) const { return lanes_[lane].socket; }

  void post(std::size_t bytes) {
    const std::size_t task_bytes = std::max(kMinTaskBytes, (bytes + size() - 1) / size());
    std::size_t& request = requests_.emplace_back(bytes);
    for (std::size_t at = 0; at < bytes; at += task_bytes) {
      lanes_[next_lane_++ % size()].tasks.push_back(
          {.bytes = std::min(task_bytes, bytes - at), .request = &request});
    }
    Scheduler& scheduler = machine_->scheduler;
    for (std::size_t i = helpers_.size(); i < helper_count_; ++i)
      helpers_.push_back(&scheduler.start(scheduler.current()->process, [this, i] { help(i); }));
    scheduler.notify(this);
  }

  bool test() {
    if (helpers_.empty()) advance(0, 1);
    if (requests_.front() > 0) return false;
    requests_.pop_front();
    return true;
  }

  void close() {
    is_closed_ = true;
    machine_->scheduler.notify(this);
    for (const Scheduler::Thread* const helper : helpers_) machine_->scheduler.join(*helper);
    for (const Lane& lane : lanes_) machine_->network.close(lane.socket);
  }

 private:
  struct Task {
    std::size_t bytes = 0;
    std::size_t* request = nullptr;
  };
  struct Lane {
    int socket = -1;
    std::deque<Task> tasks;
  };

  bool advance(std::size_t first, std::size_t stride) {
    bool has_moved = false;
    for (std::size_t i = first; i < size(); i += stride) {
      if (lanes_[i].tasks.empty()) continue;
      Task& task = lanes_[i].tasks.front();
      const std::size_t bytes = (machine_->network.*move_)(lanes_[i].socket, task.bytes);
      machine_->scheduler.work(socket_copy_time(bytes));
      has_moved |= bytes > 0;
      *task.request -= bytes;
      task.bytes -= bytes;
      if (task.bytes == 0) lanes_[i].tasks.pop_front();
    }
    return has_moved;
  }

  void help(std::size_t index) {
    while (!is_closed_) {
      if (requests_.empty()) {
        machine_->scheduler.wait(this);
        machine_->scheduler.work(kWakeUpTime);
      } else if (!advance(index, helper_count_)) {
        machine_->scheduler.sleep(kSpinTime);
      }
    }
  }

  Machine* machine_;
  Move move_;
  std::size_t helper_count_;
  std::vector<const Scheduler::Thread*> helpers_;
  std::vector<Lane> lanes_;
  std::size_t next_lane_ = 0;
  std::deque<std::size_t> requests_;  ///< Each has this many bytes left.
  bool is_closed_ = false;
};

class SocketChannel final : public Channel {
 public:
  SocketChannel(Machine& machine, const PlainSockets& sockets)
      : network_(&machine.network),
        count_(sockets.count),
        sender_(machine, &Network::write_blank, sockets.sending_helpers),
        receiver_(machine, &Network::read_blank, sockets.receiving_helpers) {}

  bool connect() override {
    if (listener_ < 0) return false;
    while (sender_.size() < count_) sender_.add(network_->open());
    bool are_all = true;
    for (std::size_t i = 0; i < count_; ++i)
      are_all &= network_->connect(sender_.socket(i), listener_) == 0;
    return are_all;
  }

  bool accept() override {
    if (listener_ < 0) listener_ = network_->listen(network_->open());
    while (receiver_.size() < count_) {
      const int socket = network_->accept(listener_);
      if (socket < 0) return false;
      receiver_.add(socket);
    }
    return true;
  }

  void send(const Slice& slice) override { sender_.post(kSizeBytes + slice.bytes); }
  void receive(const Slice& slice) override { receiver_.post(kSizeBytes + slice.bytes); }
  bool test_send() override { return sender_.test(); }
  bool test_receive() override { return receiver_.test(); }
  void close_sender() override { sender_.close(); }
  void close_receiver() override { receiver_.close(); }

 private:
  Network* network_;
  std::size_t count_;
  int listener_ = -1;
  SocketEnd sender_;
  SocketEnd receiver_;
};

}  // namespace

std::unique_ptr<Channel> make_socket_channel(Machine& machine, const PlainSockets& sockets) {
  return std::make_unique<SocketChannel>(machine, sockets);
}

}  // namespace gradwire::simulator
