// Keeps a thread that outlives the interpreter from aborting the process.
//
// Before 3.14, Python ends a thread that asks for the GIL during its shutdown by unwinding the
// thread's stack. If a destructor has asked, as after every blocking call of PyTorch, the C++
// runtime calls std::terminate. Later versions let the thread sleep for ever, and so does this.
#include <atomic>
#include <bit>
#include <cstdlib>
#include <dlfcn.h>
#include <exception>
#include <pthread.h>
#include <unistd.h>

#include "bindings.h"

namespace gradwire::python {
namespace {

/// An entry of a list that is never freed, because it is needed until the process has ended.
struct AbandonedThread {
  pthread_t thread;
  const AbandonedThread* next;
};

std::atomic<const AbandonedThread*>& abandoned_threads() {
  static std::atomic<const AbandonedThread*> first = nullptr;
  return first;
}

using SetTerminate = std::terminate_handler (*)(std::terminate_handler) noexcept;

/// Each C++ runtime in the process has a handler of its own, which other threads still reach.
template <int Runtime>
void install_parking(SetTerminate set_terminate) {
  static const std::terminate_handler previous = set_terminate([] {
    for (const AbandonedThread* each = abandoned_threads(); each != nullptr; each = each->next)
      while (::pthread_equal(each->thread, ::pthread_self()) != 0) ::pause();
    if (previous != nullptr) previous();
    std::abort();
  });
}

void park_on_terminate(std::uintptr_t ident) {
  abandoned_threads() =
      new AbandonedThread{.thread = std::bit_cast<pthread_t>(ident), .next = abandoned_threads()};
  install_parking<0>(&std::set_terminate);
  // A wheel has a private copy of the runtime, whereas PyTorch uses the system's.
  if (void* const shared = ::dlopen("libstdc++.so.6", RTLD_LAZY | RTLD_NOLOAD))
    if (void* const function = ::dlsym(shared, "_ZSt13set_terminatePFvvE"))
      install_parking<1>(reinterpret_cast<SetTerminate>(function));
}

}  // namespace

void bind_exit(nb::module_& module) {
  module.def("park_on_terminate", &park_on_terminate, nb::arg("ident"));
}

}  // namespace gradwire::python
