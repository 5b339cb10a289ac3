"""Programs that are killed at every point at which their files have changed.

What a killed program leaves is what its system calls have done, so it is stopped at each of them
(ptrace, Linux) and killed once the files of a folder have changed so many times.
"""

from __future__ import annotations

import atexit
import ctypes
import functools
import os
import shutil
import signal
import subprocess
import tempfile
import warnings
from pathlib import Path

_TRACEME, _SYSCALL, _SETOPTIONS = 0, 24, 0x4200
_EXITKILL = 1 << 20

_libc = ctypes.CDLL(None, use_errno=True)
_libc.ptrace.argtypes = [ctypes.c_long, ctypes.c_long, ctypes.c_void_p, ctypes.c_void_p]
_libc.ptrace.restype = ctypes.c_long


def is_killed_at_change(command: list[object], folder: Path, count: int) -> bool:
    """Run a program and kill it after its ``count``-th change of the files in a folder; False if it
    ended well before that."""
    process = _start([os.fspath(part) if isinstance(part, Path) else str(part) for part in command])
    _, status = os.waitpid(process, 0)
    assert os.WIFSTOPPED(status), "the program did not start"
    _trace(_SETOPTIONS, process, _EXITKILL)
    files, changes, number = _files(folder), 0, 0
    while True:
        _trace(_SYSCALL, process, number)
        _, status = os.waitpid(process, 0)
        if not os.WIFSTOPPED(status):
            assert os.waitstatus_to_exitcode(status) == 0
            return False
        number = os.WSTOPSIG(status)
        number = 0 if number == signal.SIGTRAP else number
        found = _files(folder)
        changes += found != files
        files = found
        if changes == count:
            os.kill(process, signal.SIGKILL)
            os.waitpid(process, 0)
            return True


def is_stopped_at_operation(command: list[object], count: int, failure: str) -> bool:
    """Run a program with its ``count``-th change to any file failing; False if it makes fewer.

    failure: "kill" ends it just before that change; after "full disk", nothing can be written.
    """
    variables = {"FAIL_AT": str(count), "FAILURE": failure}
    return b"injected" in run_with_failures(command, variables).stderr


def run_with_failures(
    command: list[object], variables: dict[str, str]
) -> subprocess.CompletedProcess[bytes]:
    """Run a program with the failures of failing_files.c."""
    environment = {**os.environ, **variables, "LD_PRELOAD": _failing_files()}
    return subprocess.run(
        list(map(str, command)), env=environment, capture_output=True, timeout=120, check=False
    )


@functools.cache
def _failing_files() -> str:
    folder = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    source, library = Path(__file__).with_name("failing_files.c"), f"{folder}/failing_files.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    return library


def _start(command: list[str]) -> int:
    # Other tests leave threads behind, but the child takes none of their locks before it execs.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        process = os.fork()
    if process == 0:
        try:
            nowhere = os.open(os.devnull, os.O_RDWR)
            os.dup2(nowhere, 1)
            os.dup2(nowhere, 2)
            _libc.ptrace(_TRACEME, 0, None, None)
            os.execv(command[0], command)
        finally:
            os._exit(127)
    return process


def _trace(request: int, process: int, data: int) -> None:
    if _libc.ptrace(request, process, None, data) != 0:
        raise OSError(ctypes.get_errno(), "ptrace")


def _files(folder: Path) -> list[tuple[str, int, int, int]]:
    if not folder.exists():
        return []
    found = []
    for entry in os.scandir(folder):
        status = os.stat(entry.path, follow_symlinks=False)
        found.append((entry.name, status.st_ino, status.st_size, status.st_mtime_ns))
    return sorted(found)
