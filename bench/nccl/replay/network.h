// The network interface of a plugin, or of the socket transport inside NVIDIA's library.
#pragma once

#include <array>
#include <dlfcn.h>
#include <optional>
#include <span>
#include <stdexcept>
#include <string>

#include "cuda/runtime/library.h"
#include "nccl/interface.h"

namespace replay {

using Handle = std::array<std::uint64_t, gradwire::nccl::kHandleBytes / 8>;

/// A plugin is called in version 6 of the interface. The socket transport has version 12, whose
/// functions are in the same order but take further arguments. Neither needs registered memory.
/// Calls that return null must be repeated.
class Network {
 public:
  explicit Network(const std::string& path) {
    void* const library = ::dlopen(path.c_str(), RTLD_NOW);
    if (library == nullptr) throw std::runtime_error(::dlerror());
    table_ = static_cast<const Table*>(::dlsym(library, "ncclNetPlugin_v6"));
    is_plugin_ = table_ != nullptr;
    if (is_plugin_) {
      check(table_->init(ignore_log));
    } else {
      table_ = reinterpret_cast<const Table*>(cuda_on_cpu::Library(path).symbol("ncclNetSocket"));
      check(call(table_->init, &context_, std::uint64_t{0}, nullptr, nullptr, nullptr));
    }
  }

  void* listen(Handle& handle) const {
    void* listener = nullptr;
    check(is_plugin_ ? table_->listen(0, &handle, &listener)
                     : call(table_->listen, context_, 0, &handle, &listener));
    return listener;
  }

  void* connect(Handle& handle) const {
    void* sender = nullptr;
    check(is_plugin_ ? table_->connect(0, &handle, &sender)
                     : call(table_->connect, context_, 0, &handle, &sender, nullptr));
    return sender;
  }

  void* accept(void* listener) const {
    void* receiver = nullptr;
    check(is_plugin_ ? table_->accept(listener, &receiver)
                     : call(table_->accept, listener, &receiver, nullptr));
    if (receiver != nullptr) check(table_->close_listener(listener));
    return receiver;
  }

  void* send(void* sender, std::span<char> message) const {
    void* request = nullptr;
    void* const data = message.data();
    const std::size_t size = message.size();
    check(is_plugin_ ? table_->send(sender, data, static_cast<int>(size), 0, nullptr, &request)
                     : call(table_->send, sender, data, size, 0, nullptr, nullptr, &request));
    return request;
  }

  void* receive(void* receiver, std::span<char> buffer) const {
    void* request = nullptr;
    void* region = nullptr;
    void* data = buffer.data();
    std::size_t size = buffer.size();
    auto narrow_size = static_cast<int>(size);
    int tag = 0;
    check(is_plugin_
              ? table_->receive(receiver, 1, &data, &narrow_size, &tag, &region, &request)
              : call(table_->receive, receiver, 1, &data, &size, &tag, &region, nullptr, &request));
    return request;
  }

  /// Returns the message's size once the request is done.
  std::optional<std::size_t> test(void* request) const {
    int is_done = 0;
    int size = 0;
    check(table_->test(request, &is_done, &size));
    if (is_done == 0) return std::nullopt;
    return size;
  }

  void close(void* sender, void* receiver) const {
    check(table_->close_sender(sender));
    check(table_->close_receiver(receiver));
  }

 private:
  using Table = gradwire::nccl::PluginV6;
  using Result = gradwire::nccl::Result;

  // NOLINTNEXTLINE(readability-named-parameter, modernize-avoid-variadic-functions)
  static void ignore_log(int, unsigned long, const char*, int, const char*, ...) {}

  template <class Function, class... Arguments>
  static Result call(Function function, Arguments... arguments) {
    const auto untyped = reinterpret_cast<void (*)()>(function);
    return reinterpret_cast<Result (*)(Arguments...)>(untyped)(arguments...);
  }

  static void check(Result result) {
    if (result != Result::success)
      throw std::runtime_error("NCCL error " + std::to_string(static_cast<int>(result)));
  }

  const Table* table_ = nullptr;
  bool is_plugin_ = false;
  void* context_ = nullptr;
};

}  // namespace replay
