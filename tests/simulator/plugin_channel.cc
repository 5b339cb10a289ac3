// A channel on the plugin's real sender and receiver.
#include "channel.h"
#include "transport/connection/listening_receiver.h"
#include "transport/connection/sender.h"

namespace gradwire::simulator {
namespace {

class PluginChannel final : public Channel {
 public:
  PluginChannel(Machine& machine, int sender, const PluginProcess& sending,
                const PluginProcess& receiving, std::vector<StepBytes>& steps)
      : seed_(&machine.seed),
        rank_(sender),
        sending_(sending.context()),
        receiving_(receiving.context()),
        steps_(&steps) {}

  bool connect() override {
    if (!endpoint_) return false;
    if (!sender_) sender_ = std::make_unique<transport::Sender>(sending_, *endpoint_);
    return sender_->connect();
  }

  bool accept() override {
    if (!receiver_) {
      receiver_ = std::make_unique<transport::ListeningReceiver>(receiving_, transport::Address());
      endpoint_ = receiver_->endpoint();
    }
    return receiver_->accept();
  }

  void send(const Slice& slice) override {
    const Operation& operation = *slice.operation;
    const auto data = std::make_shared<Buffer>(slice.bytes);
    fill(*data, operation.tensor, rank_, operation.step, slice.offset);
    expected_.push_back(data);
    const auto completion = sender_->send(*data, {.needs_peer = operation.needs_peer});
    sends_.push_back({.step = operation.step, .data = data, .completion = completion});
  }

  void receive(const Slice& slice) override {
    const auto data = std::make_shared<Buffer>(slice.bytes);
    receives_.push_back({.data = data, .completion = receiver_->receive(*data)});
  }

  bool test_send() override {
    const transport::Completion& send = *sends_.front().completion;
    if (!sender_->progress(send)) return false;
    StepBytes& step = steps_->at(sends_.front().step);
    step.sent += send.bytes;
    step.from_history +=
        send.tally[transport::SentAs::reference] + send.tally[transport::SentAs::delta];
    step.repeated += send.repeated_bytes;
    sends_.pop_front();
    return true;
  }

  bool test_receive() override {
    if (!receiver_->progress(*receives_.front().completion)) return false;
    if (!std::ranges::equal(ByteSpan(*receives_.front().data), ByteSpan(*expected_.front())))
      seed_->fail("a message has arrived with other bytes");
    receives_.pop_front();
    expected_.pop_front();
    return true;
  }

  void close_sender() override { sender_.reset(); }
  void close_receiver() override { receiver_.reset(); }

 private:
  struct Transfer {
    std::size_t step = 0;
    std::shared_ptr<Buffer> data;
    std::shared_ptr<const transport::Completion> completion;
  };

  Seed* seed_;
  int rank_;  ///< of the sender
  std::shared_ptr<transport::Context> sending_;
  std::shared_ptr<transport::Context> receiving_;
  std::vector<StepBytes>* steps_;
  std::deque<Transfer> sends_;
  std::deque<Transfer> receives_;
  std::deque<std::shared_ptr<const Buffer>> expected_;
  std::optional<transport::Endpoint> endpoint_;
  std::unique_ptr<transport::Sender> sender_;
  std::unique_ptr<transport::ListeningReceiver> receiver_;
};

}  // namespace

std::unique_ptr<Channel> make_plugin_channel(Machine& machine, int sender,
                                             const PluginProcess& sending,
                                             const PluginProcess& receiving,
                                             std::vector<StepBytes>& steps) {
  return std::make_unique<PluginChannel>(machine, sender, sending, receiving, steps);
}

}  // namespace gradwire::simulator
