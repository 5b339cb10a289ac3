// A thread's own working memory. Unlike a plain thread_local object, it still works in an exit
// handler, which runs after the main thread's have been destroyed.
#pragma once

#include <utility>

namespace gradwire {

/// There is one for each type, so give each use a type of its own.
template <typename Value>
Value& per_thread() {
  thread_local Value* value = nullptr;
  thread_local bool has_ended = false;
  struct Owner {  // NOLINT(*-special-member-functions): it is never copied
    ~Owner() {
      delete std::exchange(value, nullptr);
      has_ended = true;
    }
  };
  if (value == nullptr) {
    value = new Value();
    if (!has_ended) thread_local const Owner owner;
  }
  return *value;
}

}  // namespace gradwire
