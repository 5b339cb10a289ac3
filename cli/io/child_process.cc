#include "io/child_process.h"

#include <cerrno>
#include <csignal>
#include <unistd.h>

#include <sys/resource.h>
#include <sys/wait.h>
#ifdef __linux__
#include <sys/prctl.h>
#endif

#include "io/errors.h"

namespace gradwire::cli {

#ifdef __linux__
namespace {

/// The signals of job control are left out, so that a shell sees this process stop with the job.
sigset_t signals_to_pass_on() {
  sigset_t signals;
  ::sigfillset(&signals);
  for (const int number : {SIGTSTP, SIGTTIN, SIGTTOU}) ::sigdelset(&signals, number);
  return signals;
}

/// A terminal sends its signals, such as that of Ctrl-C, to the whole process group. Only a hang-up
/// goes to the leader of the session alone.
bool has_reached_child(const siginfo_t& info) {
  if (info.si_signo == SIGHUP && ::getsid(0) == ::getpid()) return false;
  return info.si_code == SI_KERNEL && info.si_signo != SIGALRM;
}

}  // namespace

int run_in_child(const std::function<int()>& start) {
  const sigset_t signals = signals_to_pass_on();
  sigset_t blocked_before;
  ::pthread_sigmask(SIG_BLOCK, &signals, &blocked_before);
  // If the caller ignores SIGCHLD, the child's status would be discarded.
  const auto action_before = std::signal(SIGCHLD, SIG_DFL);
  const pid_t parent = ::getpid();
  const pid_t child = ::fork();
  if (child < 0) fail_errno("cannot start a process", errno);
  if (child == 0) {
    ::prctl(PR_SET_PDEATHSIG, SIGKILL);  // NOLINT(cppcoreguidelines-pro-type-vararg)
    if (::getppid() != parent) ::_exit(kExitInternal);
    std::ignore = std::signal(SIGCHLD, action_before);
    ::pthread_sigmask(SIG_SETMASK, &blocked_before, nullptr);
    ::_exit(start());
  }
  int status = 0;
  while (::waitpid(child, &status, WNOHANG) == 0) {
    siginfo_t info{};
    if (::sigwaitinfo(&signals, &info) > 0 && info.si_signo != SIGCHLD && !has_reached_child(info))
      ::kill(child, info.si_signo);
  }
  // The signals stay blocked, so that a late one cannot replace the job's status.
  return status;
}
#else
int run_in_child(const std::function<int()>& /*start*/) {
  fail(ErrorKind::unsupported, "this needs Linux");
}
#endif

int end_like(int status) {
  if (!WIFSIGNALED(status)) return WEXITSTATUS(status);
  const int number = WTERMSIG(status);
  const rlimit no_core{};  // A core file of this process would overwrite the job's.
  ::setrlimit(RLIMIT_CORE, &no_core);
  std::ignore = std::signal(number, SIG_DFL);
  sigset_t only;
  sigemptyset(&only);
  sigaddset(&only, number);
  ::pthread_sigmask(SIG_UNBLOCK, &only, nullptr);
  std::ignore = std::raise(number);
  return 128 + number;  // The first process of a container cannot signal itself.
}

}  // namespace gradwire::cli
