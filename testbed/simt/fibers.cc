// makecontext starts the fibers. They then switch by _longjmp, which unlike swapcontext makes no
// system call. Its fortified version refuses a jump to another stack.
#undef _FORTIFY_SOURCE
#include "simt/fibers.h"

#include <algorithm>
#include <csetjmp>
#include <cstdio>
#include <cstdlib>
#include <memory>
#include <numeric>
#include <random>
#include <ucontext.h>
#include <utility>
#include <vector>

// AddressSanitizer must know which stack is in use. These exist only under it.
// NOLINTBEGIN(bugprone-reserved-identifier,readability-identifier-naming)
extern "C" [[gnu::weak]] void __sanitizer_start_switch_fiber(void**, const void*, std::size_t);
extern "C" [[gnu::weak]] void __sanitizer_finish_switch_fiber(void*, const void**, std::size_t*);
// NOLINTEND(bugprone-reserved-identifier,readability-identifier-naming)

namespace simt_on_cpu {
namespace {

class Warp {  // NOLINT(bugprone-random-generator-seed): `run` seeds it.
 public:
  static Warp& of_thread() {
    thread_local const auto warp = std::make_unique<Warp>();
    return *warp;
  }

  void run(std::uint32_t seed, const std::function<void()>& function) {
    function_ = &function;
    random_.seed(seed);
    std::iota(order_.begin(), order_.end(), 0);
    std::ranges::shuffle(order_, random_);
    lane_ = kCaller;
    turn_ = 0;
    switch_to(next_lane());
  }

  std::uint32_t lane() const { return lane_; }

  const std::array<std::uint32_t, kFibers>& meet(char operation, std::uint32_t value) {
    if (turn_ != 0 && operation != operation_) {
      std::fputs("a warp's lanes have diverged at a call that needs all of them\n", stderr);
      std::abort();
    }
    operation_ = operation;
    // A lane may write its next value while later lanes have yet to read these.
    std::array<std::uint32_t, kFibers>& values = values_[round_ % 2];
    values[lane_] = value;
    if (++turn_ == kFibers) {
      turn_ = 0;
      ++round_;
      mask_ = random_() % kFibers;
    }
    switch_to(turn_ == 0 && operation == kEnd ? kCaller : next_lane());
    return values;
  }

 private:
  static constexpr std::uint32_t kCaller = kFibers;
  static constexpr char kEnd = 0;
  static constexpr std::size_t kStackBytes = 64U << 10U;

  struct Fiber {
    std::jmp_buf registers{};
    const void* stack = nullptr;
    std::size_t stack_bytes = 0;
  };

  std::uint32_t next_lane() const { return order_[turn_ ^ mask_]; }

  static void serve() {
    Warp& warp = of_thread();
    warp.arrive(nullptr);
    while (true) {
      (*warp.function_)();
      warp.meet(kEnd, 0);
    }
  }

  [[gnu::noinline]] void switch_to(std::uint32_t lane) {
    if (lane == lane_) return;
    void* sanitizer_state = nullptr;
    if (_setjmp(fibers_[lane_].registers) == 0) leave(lane, &sanitizer_state);
    arrive(sanitizer_state);
  }

  void leave(std::uint32_t lane, void** sanitizer_state) {
    Fiber& fiber = fibers_[lane];
    const bool is_new = lane != kCaller && fiber.stack == nullptr;
    char* const stack = &stacks_[lane % kFibers * kStackBytes];
    if (is_new) fiber = {.stack = stack, .stack_bytes = kStackBytes};
    previous_ = std::exchange(lane_, lane);
    if (__sanitizer_start_switch_fiber != nullptr)
      __sanitizer_start_switch_fiber(sanitizer_state, fiber.stack, fiber.stack_bytes);
    if (!is_new) _longjmp(fiber.registers, 1);
    getcontext(&start_);
    start_.uc_stack = {.ss_sp = stack, .ss_flags = 0, .ss_size = kStackBytes};
    makecontext(&start_, serve, 0);  // NOLINT(cppcoreguidelines-pro-type-vararg)
    setcontext(&start_);
  }

  void arrive(void* sanitizer_state) {
    Fiber& left = fibers_[previous_];
    if (__sanitizer_finish_switch_fiber != nullptr)
      __sanitizer_finish_switch_fiber(sanitizer_state, &left.stack, &left.stack_bytes);
  }

  std::vector<char> stacks_ = std::vector<char>(kFibers * kStackBytes);
  std::array<Fiber, kFibers + 1> fibers_;
  ucontext_t start_{};
  const std::function<void()>* function_ = nullptr;
  std::minstd_rand random_;
  std::array<std::uint32_t, kFibers> order_{};
  std::array<std::array<std::uint32_t, kFibers>, 2> values_{};
  std::uint32_t mask_ = 0;  // Each round permutes the order by another one.
  std::uint32_t turn_ = 0;
  std::uint32_t round_ = 0;
  std::uint32_t lane_ = kCaller;
  std::uint32_t previous_ = kCaller;
  char operation_ = kEnd;
};

}  // namespace

void run_warp(std::uint32_t seed, const std::function<void()>& function) {
  Warp::of_thread().run(seed, function);
}

std::uint32_t running_lane() { return Warp::of_thread().lane(); }

const std::array<std::uint32_t, kFibers>& meet(char operation, std::uint32_t value) {
  return Warp::of_thread().meet(operation, value);
}

}  // namespace simt_on_cpu
