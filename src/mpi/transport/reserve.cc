#include "mpi/transport/reserve.h"

#include <atomic>
#include <filesystem>
#include <new>

namespace gradwire::mpi {
namespace {

/// This covers several messages, and what MPI and the allocator take in one piece.
constexpr std::size_t kReserveBytes = std::size_t{8} << 20U;

std::atomic<void*>& reserved_block() {
  static std::atomic<void*> block = nullptr;
  return block;
}

}  // namespace

void keep_reserve() noexcept {
  if (reserved_block().load() != nullptr) return;
  ::operator delete(reserved_block().exchange(::operator new(kReserveBytes, std::nothrow)));
}

bool release_reserve() noexcept {
  void* const block = reserved_block().exchange(nullptr);
  const bool was_kept = block != nullptr;
  ::operator delete(block);
  return was_kept;
}

Error current_error() {
  try {
    throw;
  } catch (const Error& error) {
    if (error.kind() == ErrorKind::limit) release_reserve();
    return error;
  } catch (const std::bad_alloc& error) {
    release_reserve();
    return {ErrorKind::limit, error.what()};
  } catch (const std::length_error& error) {
    return {ErrorKind::limit, error.what()};
  } catch (const std::filesystem::filesystem_error& error) {
    return {ErrorKind::io, error.what()};
  } catch (const std::exception& error) {
    return {ErrorKind::invalid_argument, error.what()};
  } catch (...) {
    return {ErrorKind::invalid_argument, "an unknown exception"};
  }
}

}  // namespace gradwire::mpi
