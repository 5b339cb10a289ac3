// Intercepts system calls with seccomp, on x86-64 Linux. Unlike wrappers it sees the calls within
// libc too, and unlike ptrace it needs no second process, which makes a sweep many times faster.
#define _GNU_SOURCE  // It declares the registers' names.
#ifdef __x86_64__
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <ucontext.h>
#include <unistd.h>

#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/prctl.h>
#include <sys/syscall.h>

struct Call {
  const char* name;
  unsigned number;
  int descriptor, path;  // They are indices of arguments, or -1.
  long count, first, last, error;
};

// clang-format off
#define CALL(name, descriptor, path) {#name, SYS_##name, descriptor, path, 0, 0, 0, 0}
#define FD(name) CALL(name, 0, -1)
#define PATH(name) CALL(name, -1, 0)
#define AT(name) CALL(name, 0, 1)
static struct Call calls[] = {
    FD(read), FD(pread64), FD(write), FD(pwrite64), FD(fsync), FD(close), FD(flock), FD(fstat),
    FD(fchmod), FD(fchown), FD(fsetxattr), FD(getdents64), PATH(stat), PATH(lstat), PATH(statfs),
    PATH(readlink), PATH(getxattr), PATH(access), PATH(chmod), PATH(lchown), PATH(mkdir),
    PATH(link), PATH(rename), PATH(unlink), PATH(rmdir), AT(openat), AT(newfstatat), AT(utimensat),
    AT(faccessat2), AT(fchmodat), AT(renameat2), AT(unlinkat), CALL(symlink, -1, 1),
    CALL(mmap, 4, -1), CALL(clock_nanosleep, -1, -1),
};
// clang-format on
#define CALLS (sizeof calls / sizeof *calls)

// The filter passes calls that have this in the upper half of the fifth argument, which is unused.
static const unsigned long kPass = 0x5a5a5a5aUL << 32U;
static int trace = -1;
static pid_t main_thread;

static void list_call(const struct Call* call, const long* arguments) {
  char path[512] = "";
  char line[640];
  if (call->path >= 0 && arguments[call->path] != 0)
    snprintf(path, sizeof path, "%s", (const char*)arguments[call->path]);
  if (*path == '\0' && call->descriptor >= 0) {
    snprintf(line, sizeof line, "/proc/self/fd/%d", (int)arguments[call->descriptor]);
    syscall(SYS_readlink, line, path, sizeof path - 1, 0, kPass);
  }
  const int creates = call->number == SYS_openat && ((unsigned)arguments[2] & O_CREAT) != 0;
  const long size = snprintf(line, sizeof line, "%s %d %s\n", call->name, creates, path);
  syscall(SYS_write, trace, line, size, 0, kPass);
}

static long result_of(struct Call* call, const long* a) {
  if (call->number == SYS_clock_nanosleep) return 0;  // Waiting for a stale lock takes no time.
  const int is_file = call->path >= 0 || (int)a[call->descriptor] > STDERR_FILENO;
  if (is_file && gettid() == main_thread) {
    if (trace >= 0) list_call(call, a);
    ++call->count;
    if (call->count >= call->first && call->count <= call->last)
      return call->error == 0 ? raise(SIGKILL) : -call->error;
  }
  const long result = syscall(call->number, a[0], a[1], a[2], a[3], kPass | (unsigned)a[4], a[5]);
  return result == -1 ? -errno : result;
}

static void on_trap(int signal, siginfo_t* info, void* context) {
  (void)signal;
  greg_t* const r = ((ucontext_t*)context)->uc_mcontext.gregs;
  const long arguments[] = {r[REG_RDI], r[REG_RSI], r[REG_RDX], r[REG_R10], r[REG_R8], r[REG_R9]};
  const int error = errno;
  for (size_t i = 0; i < CALLS; ++i) {
    if (calls[i].number == (unsigned)info->si_syscall) r[REG_RAX] = result_of(&calls[i], arguments);
  }
  errno = error;
}

static void install_filter(void) {
  struct sock_filter code[CALLS + 5] = {
      BPF_STMT(BPF_LD + BPF_W + BPF_ABS, offsetof(struct seccomp_data, args[4]) + 4),
      BPF_JUMP(BPF_JMP + BPF_JEQ, kPass >> 32U, CALLS + 1, 0),
      BPF_STMT(BPF_LD + BPF_W + BPF_ABS, offsetof(struct seccomp_data, nr)),
      [CALLS + 3] = BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
      BPF_STMT(BPF_RET, SECCOMP_RET_TRAP),
  };
  for (size_t i = 0; i < CALLS; ++i)
    code[3 + i] = (struct sock_filter)BPF_JUMP(BPF_JMP + BPF_JEQ, calls[i].number, CALLS - i, 0);
  const struct sock_fprog program = {CALLS + 5, code};
  const struct sigaction action = {.sa_sigaction = on_trap, .sa_flags = SA_SIGINFO};
  if (sigaction(SIGSYS, &action, NULL) != 0 || prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) != 0 ||
      prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &program) != 0)
    abort();
}

// FAULTS is "USER GROUP", and then " CALL=FIRST LAST ERROR" for the calls that fail; error 0 kills.
// FAULTS_TRACE names a file that gets a line for each call.
__attribute__((constructor)) void start_faults(void) {
  char* rules = getenv("FAULTS");
  if (rules == NULL) return;
  const char* const trace_path = getenv("FAULTS_TRACE");
  if (trace_path != NULL) trace = creat(trace_path, 0600);
  const uid_t user = strtol(rules, &rules, 10);
  const gid_t group = strtol(rules, &rules, 10);
  if (setgroups(1, &group) != 0 || setgid(user) != 0 || setuid(user) != 0) abort();
  for (size_t i = 0; i < CALLS; ++i) {
    char key[32];
    const int size = snprintf(key, sizeof key, " %s=", calls[i].name);
    char* rule = strstr(rules, key);
    if (rule == NULL) continue;
    calls[i].first = strtol(rule + size, &rule, 10);
    calls[i].last = strtol(rule, &rule, 10);
    calls[i].error = strtol(rule, &rule, 10);
  }
  main_thread = gettid();
  alarm(60);
  install_filter();
}
#endif
