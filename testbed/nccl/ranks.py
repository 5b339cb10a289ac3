"""Processes that run NVIDIA's NCCL without a GPU. rank/main.cc lists their commands."""

import contextlib
import os
import re
import select
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from testbed import ROOT
from testbed.cuda import NCCL_SETTINGS

RELEASE = "2.30.7"
FOLDER = ROOT / "build/nccl"
PLUGIN = Path(
    os.environ.get("GRADWIRE_NCCL_PLUGIN") or ROOT / "build/release/libnccl-net-gradwire.so"
).absolute()

_SETTINGS = {
    **NCCL_SETTINGS,
    "NCCL_RAS_ENABLE": "0",
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_DEBUG": "INFO",
}
#: Rings that are connected at the start work with every release.
_RINGS_ONLY = {"NCCL_ALGO": "Ring", "NCCL_CUMEM_ENABLE": "0"}


class RankError(RuntimeError):
    """A command failed, and the rank said why."""


def install(*releases: str) -> None:
    """Install these releases of NCCL and compile the program, unless that has been done."""
    if subprocess.run([ROOT / "scripts/setup_nccl.sh", *releases], check=False).returncode:
        raise RuntimeError("scripts/setup_nccl.sh failed")


def plugin_variables(plugin: Path | None) -> dict[str, str]:
    """Return the variables that select a plugin, or NCCL's socket transport for None."""
    if plugin is None:
        return {"NCCL_NET_PLUGIN": "none"}
    if not plugin.is_file():
        raise RuntimeError(f"{plugin} is missing; `make build` makes the plugin")
    # Old releases take only the suffix of a name in this form.
    if name := re.fullmatch(r"libnccl-net-(.+)\.so", plugin.name):
        folders = filter(None, [str(plugin.parent), os.environ.get("LD_LIBRARY_PATH")])
        return {"NCCL_NET_PLUGIN": name[1], "LD_LIBRARY_PATH": ":".join(folders)}
    return {"NCCL_NET_PLUGIN": str(plugin)}


def library(release: str) -> Path:
    return FOLDER / release / "nvidia/nccl/lib/libnccl.so.2"


def environment(host: int, variables: Mapping[str, str]) -> dict[str, str]:
    """Return a rank's environment, which inherits none of NCCL's or the plugin's variables."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("NCCL_", "GRADWIRE_NCCL_"))
    }
    return {**inherited, **_SETTINGS, "NCCL_HOSTID": f"host{host}", **variables}


def networks(log: str) -> set[str]:
    """Return the transports of the logged connections. NCCL falls back to Socket in silence."""
    return set(re.findall(r"via NET/([^/]+)/", log))


class Rank:
    """One process, which is a host of its own unless the variables set NCCL_HOSTID."""

    def __init__(
        self,
        index: int,
        log: Path,
        variables: Mapping[str, str],
        prefix: Sequence[str] = (),
        release: str = RELEASE,
        timeout: float = 120,
        rings_only: bool = True,
    ) -> None:
        self.index, self._log, self._timeout = index, log, timeout
        with log.open("w") as errors:
            self.process = subprocess.Popen(
                [*prefix, FOLDER / "rank", library(release)],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                bufsize=0,
                env=environment(index, {**_RINGS_ONLY, **variables} if rings_only else variables),
            )

    def __enter__(self) -> "Rank":
        return self

    def __exit__(self, *_: object) -> None:
        with self.process:
            maps = ""
            if self.process.poll() is None:
                with contextlib.suppress(OSError):  # The process may be exiting.
                    maps = Path(f"/proc/{self.process.pid}/maps").read_text()
            self.process.kill()
        # NCCL removes its shared memory only when a communicator ends in order.
        for path in re.findall(r"/dev/shm/nccl-\w+$", maps, re.MULTILINE):
            Path(path).unlink(missing_ok=True)

    def tell(self, command: str) -> None:
        """Start a command. Its answer must be read later."""
        assert self.process.stdin
        self.process.stdin.write(f"{command}\n".encode())

    def answer(self) -> str:
        """Wait for the result of the oldest open command."""
        assert self.process.stdout
        if not select.select([self.process.stdout], [], [], self._timeout)[0]:
            raise TimeoutError(self._describe(f"no answer in {self._timeout} s"))
        status, _, text = self.process.stdout.readline().decode().strip().partition(" ")
        if status == "error":
            raise RankError(self._describe(text))
        if status != "ok":
            raise RuntimeError(self._describe(f"exited with status {self.process.wait()}"))
        return text

    def ask(self, command: str) -> str:
        self.tell(command)
        return self.answer()

    def finish(self) -> None:
        """Let the process end by itself, and check that it does so cleanly."""
        self.process.communicate(timeout=self._timeout)
        if self.process.returncode:
            raise RuntimeError(self._describe(f"exited with status {self.process.returncode}"))

    def log(self) -> str:
        """Return NCCL's log and whatever else the process has printed."""
        return self._log.read_text(errors="replace")

    def networks(self) -> set[str]:
        return networks(self.log())

    def sent_bytes(self, interface: str) -> int:
        """Return the counter of an interface in the process's network namespace."""
        devices = Path(f"/proc/{self.process.pid}/net/dev").read_text()
        return int(devices.partition(f"{interface}:")[2].split()[8])

    def _describe(self, problem: str) -> str:
        return "\n".join([f"rank {self.index}: {problem}", *self.log().splitlines()[-15:]])


def ask_all(ranks: Sequence[Rank], command: str) -> list[str]:
    """Run a command on all ranks at once."""
    for rank in ranks:
        rank.tell(command)
    return [rank.answer() for rank in ranks]


def start_joining(ranks: Sequence[Rank], name: str) -> None:
    unique_id = ranks[0].ask("id")
    for place, rank in enumerate(ranks):
        rank.tell(f"init {name} {unique_id} {place} {len(ranks)}")


def join(ranks: Sequence[Rank], name: str) -> None:
    """Create a communicator of these ranks, in this order."""
    start_joining(ranks, name)
    for rank in ranks:
        rank.answer()
