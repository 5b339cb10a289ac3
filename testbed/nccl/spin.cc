// Keeps a core from sleeping until the parent ends, at a priority that takes no time from others.
#include <csignal>
#include <sched.h>

#include <sys/prctl.h>

int main() {
  ::prctl(PR_SET_PDEATHSIG, SIGKILL);  // NOLINT(*-vararg)
  const sched_param priority{};
  if (::sched_setscheduler(0, SCHED_IDLE, &priority) != 0) return 1;
  // The instruction leaves the core's units to its other hardware thread.
  while (true) asm volatile("pause");  // NOLINT(hicpp-no-assembler)
}
