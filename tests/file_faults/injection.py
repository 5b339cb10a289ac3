"""Runs a program with trap.c, which fails its system calls or kills it at one of them."""

import ctypes
import errno
import os
import re
import shutil
import socket
import subprocess
import traceback
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import gradwire

GROUP = 2000
#: The errors that the manual pages give for a bad or full disk, permissions and mounts.
ERRORS = {
    call: errors.split()
    for calls, errors in {
        "newfstatat fstat stat lstat statfs readlink getdents64 getxattr": "EIO",
        "read pread64 access faccessat2 utimensat close": "EIO",
        "chmod fchmod fchmodat fchown lchown": "EIO",
        "write pwrite64 fsync fsetxattr mkdir": "ENOSPC EIO",
        "openat": "EMFILE",
        "mmap": "ENOMEM",
        "flock": "ENOLCK",
        "link symlink": "ENOSPC EPERM",
        "rename renameat2": "ENOSPC EIO EBUSY",
        "unlink unlinkat rmdir": "EIO",
    }.items()
    for call in calls.split()
}
_CHANGES = re.compile(r"p?write|mkdir|(sym|un)?link|rename|rmdir|.?ch(mod|own)|fsetx")
_CRASHED = 99


class Fault(NamedTuple):
    kind: str
    call: str
    rules: list[str]


def rule(call, error, first=1, last=10**9):
    """Fail the calls of one kind with these ordinal numbers. The error None kills."""
    return f"{call}={first} {last} {getattr(errno, error) if error else 0}"


class Runner:
    """Runs the command, or a function in a child process."""

    def __init__(self, tool, scratch):
        self._tool = shutil.copy(tool, scratch)  # A build may replace it during a sweep.
        self._library, self._trace = f"{scratch}/trap.so", Path(scratch, "trace")
        self._output = Path(scratch, "output")
        source = Path(__file__).with_name("trap.c")
        subprocess.run(["cc", "-shared", "-fPIC", "-o", self._library, source], check=True)
        self._start_faults = ctypes.CDLL(self._library).start_faults

    def run(self, program, rules, *, user, host="first", is_traced=False):
        """Return the exit code and the output."""
        socket.sethostname(host)
        variables = {"FAULTS": " ".join([f"{user} {GROUP}", *rules]), "LD_PRELOAD": self._library}
        if is_traced:
            variables["FAULTS_TRACE"] = str(self._trace)
        with open(self._output, "wb") as output:
            if isinstance(program, str):
                command = [self._tool, *program.split()]
                code = subprocess.call(command, env=variables, stdout=output, stderr=output)
            elif child := os.fork():
                code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            else:
                self._call_and_exit(program, variables, output)
        return code, self._output.read_text(errors="replace")

    def _call_and_exit(self, function, variables, output):
        code = _CRASHED
        try:
            os.dup2(output.fileno(), 2)
            os.environ.update(variables)
            self._start_faults()
            function()
            code = 0
        except (OSError, gradwire.GradwireError) as error:
            code = 2
            os.write(2, str(error).encode())
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)

    def faults(self):
        """Yield every fault for the calls of the traced run that concern the current folder."""
        counts = Counter()
        for line in self._trace.read_text().splitlines():
            call, creates, path = line.split(" ", 2)
            if Path(path).absolute().is_relative_to(Path.cwd()):
                yield from _faults_at(call, creates == "1", path, counts)
            counts[call] += 1


def _faults_at(call, creates, path, counts):
    number = counts[call] + 1
    place = f"{call} {number} ({os.path.relpath(path or '.')})"
    for error in ERRORS[call] + ["ENOSPC", "EACCES"] * creates:
        yield Fault(f"{error} once", place, [rule(call, error, number, number)])
        # A disk that stays full fails everything that needs space.
        calls = {call} | {x for x in ERRORS if error == "ENOSPC" and error in ERRORS[x]}
        yield Fault(f"{error} from then on", place, [rule(x, error, counts[x] + 1) for x in calls])
    # A kill at any other call leaves the same files as one at the next change.
    if creates or _CHANGES.match(call):
        yield Fault("kill", place, [rule(call, None, number)])
