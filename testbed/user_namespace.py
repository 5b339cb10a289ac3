"""Emulated links without root: a program that needs them runs as root of a user namespace."""

import os
import shutil
import subprocess
import sys

from testbed import ROOT, links

_IS_INSIDE = "TESTBED_IN_USER_NAMESPACE"
# `ip netns` keeps its names below /run, which belongs to the real root.
_PREPARE = 'mount -t tmpfs run /run && ip link set lo up && exec "$@"'
_UNSHARE = ["unshare", "--map-root-user", "--net", "--mount"]


class UnavailableError(RuntimeError):
    """This account cannot emulate links here, and the message says why."""


def run_module(module: str) -> int:
    """Run `python -m module` where `links.network` works, and return its exit code.

    The program cannot reach the machine's network. Raises UnavailableError before it starts.
    """
    if os.environ.get(_IS_INSIDE):
        raise UnavailableError("it failed in a user namespace too")
    # Debian keeps tc in a folder that is only on root's PATH.
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])
    for program, package in (("unshare", "util-linux"), ("ip", "iproute2"), ("tc", "iproute2")):
        if not shutil.which(program, path=path):
            raise UnavailableError(f"the program {program} of {package} is not installed")
    environment = os.environ | {"PATH": path, _IS_INSIDE: "1"}
    python = [*_UNSHARE, "sh", "-c", _PREPARE, "sh", sys.executable, "-m"]
    for command, problem in (
        ([*_UNSHARE, "true"], "this system forbids user namespaces"),
        ([*python, __name__], "a user namespace cannot shape links on this system"),
    ):
        done = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False
        )
        if done.returncode:
            last_line = done.stderr.strip().rpartition("\n")[2]
            raise UnavailableError(f"{problem} ({last_line})")
    sys.stdout.flush()
    return subprocess.call([*python, module], cwd=ROOT, env=environment)


def _try_a_link() -> None:
    try:
        with links.network(links.Link(100, 0), 2) as spaces:
            sys.exit(subprocess.call([*links.on_host(spaces[0], 0), "true"]))
    except RuntimeError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    _try_a_link()
