#include "base/parent_pages.h"

#include <atomic>
#include <map>
#include <mutex>
#include <new>

#ifdef __linux__
#include <pthread.h>

#include <sys/mman.h>
#endif

namespace gradwire::parent_pages {
namespace {

struct PageList {
  std::atomic<std::uint64_t> generation = 1;
  std::mutex mutex;
  /// This is never destroyed, because a program's static objects may remove pages at its exit.
  std::map<void*, std::size_t>* sizes = nullptr;
};

PageList& page_list() noexcept {
  static PageList list;
  return list;
}

/// Makes every fork wait for the mutex, so that a child gets the list whole and unlocked.
bool lock_during_forks() noexcept {
#ifdef __linux__
  const auto unlock = [] { page_list().mutex.unlock(); };
  return ::pthread_atfork([] { page_list().mutex.lock(); }, unlock, unlock) == 0;
#else
  return false;
#endif
}

}  // namespace

std::uint64_t add(void* pages, std::size_t bytes) noexcept {
  static const bool is_fork_safe = lock_during_forks();
  if (!is_fork_safe) return 0;
  PageList& list = page_list();
  const std::scoped_lock lock(list.mutex);
  try {
    if (list.sizes == nullptr) list.sizes = new std::map<void*, std::size_t>;
    list.sizes->emplace(pages, bytes);
  } catch (const std::bad_alloc&) {
    return 0;
  }
  return list.generation;
}

void remove(void* pages) noexcept {
  PageList& list = page_list();
  const std::scoped_lock lock(list.mutex);
  if (list.sizes != nullptr) list.sizes->erase(pages);
}

void release() noexcept {
  PageList& list = page_list();
  const std::scoped_lock lock(list.mutex);
  if (list.sizes == nullptr) return;
#ifdef __linux__
  for (const auto& [pages, bytes] : *list.sizes) ::madvise(pages, bytes, MADV_DONTNEED);
#endif
  ++list.generation;
}

std::uint64_t generation() noexcept { return page_list().generation; }

}  // namespace gradwire::parent_pages
