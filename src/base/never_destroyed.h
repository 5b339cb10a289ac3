// Holds a static object that exit() must not destroy, because other threads may still be using it.
// Every static object with a destructor needs it; tests/python/test_exit_handlers.py checks that.
#pragma once

#include <array>
#include <cstddef>
#include <new>
#include <utility>

namespace gradwire {

template <typename Value>
class NeverDestroyed {
 public:
  template <typename... Arguments>
  explicit NeverDestroyed(Arguments&&... arguments)
      : value_(new (storage_.data()) Value(std::forward<Arguments>(arguments)...)) {}
  ~NeverDestroyed() = default;
  NeverDestroyed(const NeverDestroyed&) = delete;
  NeverDestroyed& operator=(const NeverDestroyed&) = delete;
  NeverDestroyed(NeverDestroyed&&) = delete;
  NeverDestroyed& operator=(NeverDestroyed&&) = delete;

  Value& operator*() noexcept { return *value_; }
  const Value& operator*() const noexcept { return *value_; }
  Value* operator->() noexcept { return value_; }
  const Value* operator->() const noexcept { return value_; }

 private:
  alignas(Value) std::array<std::byte, sizeof(Value)> storage_{};
  Value* value_;
};

template <typename Value>
NeverDestroyed(Value) -> NeverDestroyed<Value>;

}  // namespace gradwire
