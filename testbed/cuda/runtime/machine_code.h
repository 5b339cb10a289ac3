// Writes the few x86-64 instructions that redirect a function.
#pragma once

#include <array>
#include <cerrno>
#include <cstdint>
#include <cstring>
#include <system_error>

#include <sys/mman.h>

#include "bytes.h"

namespace cuda_on_cpu {

/// This is `mov rax, target` and `jmp rax`.
struct [[gnu::packed]] Jump {
  std::uint16_t load = 0xb848;
  void* target = nullptr;
  std::uint16_t jump = 0xe0ff;
};

/// Stores a value in memory that may be read-only, and leaves that memory executable.
template <class T>
void overwrite(Address place, const T& value) {
  constexpr std::size_t kPageBytes = 4096;
  const std::size_t skew = reinterpret_cast<std::uintptr_t>(place) % kPageBytes;
  if (mprotect(place - skew, skew + sizeof(T), PROT_READ | PROT_WRITE | PROT_EXEC) != 0) {
    throw std::system_error(errno, std::generic_category(), "making code writable");
  }
  std::memcpy(place, static_cast<const void*>(&value), sizeof(T));
}

/// Returns a new function that calls `function(argument)`. It is not thread-safe.
inline void* bind_argument(void (*function)(const char*), const char* argument) {
  struct [[gnu::packed]] Call {
    std::uint16_t load = 0xbf48;  // This is `mov rdi, argument`.
    const char* argument = nullptr;
    Jump jump;
  };
  static std::array<std::array<std::byte, sizeof(Call)>, 4096> calls;
  static std::size_t used = 0;
  Address place = calls.at(used++).data();
  overwrite(place,
            Call{.argument = argument, .jump = {.target = reinterpret_cast<void*>(function)}});
  return place;
}

}  // namespace cuda_on_cpu
