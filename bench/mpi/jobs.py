"""Compile a program against a build of the library, and run it under that build's MPI."""

import json
import os
import re
import shlex
import shutil
import statistics
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from testbed.links import INTERFACE, Link, address, network, on_host, on_one_core_each

_RANK = Path(__file__).with_name("rank.cc")
_TIMEOUT_S = 600
_OPEN_MPI = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_mpi_yield_when_idle": "1",  # Ranks may have to share a core.
}
#: These keep each MPI from finding that the hosts share a machine and its memory.
_ONLY_THE_LINK = {
    "OMPI_MCA_btl": "self,vader,tcp",
    "OMPI_MCA_btl_tcp_if_include": INTERFACE,
    "OMPI_MCA_oob_tcp_if_include": INTERFACE,
    "OMPI_MCA_plm_rsh_no_tree_spawn": "1",
    "OMPI_MCA_rtc": "^hwloc",
    "UCX_TLS": "self,tcp",
    "UCX_NET_DEVICES": INTERFACE,
    "FI_PROVIDER": "tcp",
    "FI_TCP_IFACE": INTERFACE,
}


@dataclass(frozen=True)
class Job:
    milliseconds: dict[str, float]  #: each contender's median
    link_bytes: dict[str, float]  #: each contender's median on the busiest link

    @classmethod
    def parse(cls, output: str) -> "Job":
        times, loads = defaultdict(list), defaultdict(list)
        for name, milliseconds, link_bytes in map(str.split, output.splitlines()):
            times[name].append(float(milliseconds))
            loads[name].append(float(link_bytes))
        return cls(
            {name: statistics.median(own) for name, own in times.items()},
            {name: statistics.median(own) for name, own in loads.items()},
        )


@dataclass(frozen=True)
class Program:
    path: Path
    launcher: str
    mpi: str  #: name and release
    version: str  #: of gradwire

    @property
    def is_open_mpi(self) -> bool:
        return self.mpi.startswith("Open MPI")

    @classmethod
    def compile(
        cls,
        build: Path,
        path: Path,
        source: Path = _RANK,
        flags: Sequence[str] = (),
        link_flags: Sequence[str] = (),
    ) -> "Program":
        """`build` is a CMake build folder with the target gradwire_mpi as a static library."""
        libraries = [build / "libgradwire_mpi.a", build / "libgradwire.a"]
        if missing := [library for library in libraries if not library.is_file()]:
            raise RuntimeError(f"{missing[0]} is missing; build the target gradwire_mpi there")
        text = (build / "CMakeCache.txt").read_text()
        cache: dict[str, str] = dict(re.findall(r"(?m)^(\w+):\w+=(.*)$", text))
        compiler, unit = [cache["MPI_CXX_COMPILER"], "-pthread"], path.with_suffix(".o")
        compiling = [*compiler, "-std=c++20", "-O2", "-DOMPI_SKIP_MPICXX", *flags]
        compiling += [f"-I{cache['CMAKE_HOME_DIRECTORY']}/include", "-c", str(source)]
        if shutil.which("ccache"):
            compiling.insert(0, "ccache")
        # Conda's compiler wrapper leaves it to the caller to say where the loader finds MPI.
        linking = [*compiler, str(unit), *map(str, libraries), "-lzstd", *link_flags]
        linking.append(f"-Wl,-rpath,{Path(cache['MPI_mpi_LIBRARY']).parent}")
        variables = os.environ | {"MPICH_CXX": cache["CMAKE_CXX_COMPILER"]}
        subprocess.run([*compiling, "-o", unit], env=variables, check=True)
        subprocess.run([*linking, "-o", path], env=variables, check=True)
        launcher = cache["MPIEXEC_EXECUTABLE"]
        return cls(path, launcher, _name_of_mpi(launcher), cache["CMAKE_PROJECT_VERSION"])

    def run_on_one_node(
        self, ranks: int, arguments: Sequence[str], variables: dict[str, str] | None = None
    ) -> str:
        """Return the output of a job whose ranks share memory."""
        options = ["--oversubscribe"] if self.is_open_mpi else []
        command = [self.launcher, *options, "-n", str(ranks), str(self.path), *arguments]
        only_memory = {"OMPI_MCA_btl": "^tcp", "UCX_NET_DEVICES": "lo"}
        return _output_of(command, only_memory | (variables or {}))

    def run_on_link(
        self,
        link: Link,
        nodes: int,
        arguments: Sequence[str],
        variables: dict[str, str],
        placement: Sequence[int] = (),
    ) -> tuple[str, int]:
        """Return the output, and the bytes that the first node has sent.

        placement: the node of each rank, under Open MPI only. By default each node has one rank.
        """
        placement = placement or range(nodes)
        ranks = len(placement)
        with network(link, nodes) as spaces, tempfile.TemporaryDirectory() as folder:
            on_all_cores = [on_host(space, host) for host, space in enumerate(spaces)]
            prefixes = on_one_core_each(spaces) if ranks == nodes else on_all_cores
            shell = str(_write_remote_shell(Path(folder), prefixes))
            hosts = list(map(address, placement))
            if self.is_open_mpi:
                # This mapping knows the launcher's own node only by its name.
                names = ["host0" if host == address(0) else host for host in hosts]
                Path(folder, "hosts").write_text("".join(f"{name}\n" for name in names))
                options = ["--mca", "plm_rsh_agent", shell, "--bind-to", "none"]
                options += ["--hostfile", f"{folder}/hosts", "--map-by", "seq"]
            else:
                options = ["-launcher", "rsh", "-launcher-exec", shell, "-hosts", ",".join(hosts)]
                options += ["-iface", INTERFACE]
            command = [*prefixes[0], self.launcher, *options, "-n", str(ranks), str(self.path)]
            variables = _ONLY_THE_LINK | {"TMPDIR": folder} | variables
            return _output_of([*command, *arguments], variables), _sent_bytes(spaces[0])


def tuning(mib: int) -> dict[str, str]:
    """Return the variables with which Open MPI sums so many MiB without waiting for a receiver."""
    limit = str(mib * 2**19 + 2**20)  # Its longest message is half of the buffer.
    return {"OMPI_MCA_btl_tcp_eager_limit": limit, "OMPI_MCA_btl_tcp_max_send_size": limit}


def _name_of_mpi(launcher: str) -> str:
    text = subprocess.check_output([launcher, "--version"], text=True)
    if match := re.search(r"\((?:Open MPI|OpenRTE)\) (\S+)", text):
        return f"Open MPI {match[1]}"
    if match := re.search(r"HYDRA build details:\s+Version:\s+(\S+)", text):
        return f"MPICH {match[1]}"
    raise RuntimeError(f"{launcher} belongs to neither Open MPI nor MPICH")


def _write_remote_shell(folder: Path, prefixes: list[list[str]]) -> Path:
    """Write what the launcher calls in place of ssh, with an address and a command."""
    cases = [
        f'{address(host)}) exec {shlex.join(prefix)} sh -c "$*" ;;'
        for host, prefix in enumerate(prefixes)
    ]
    path = folder / "enter"
    path.write_text("\n".join(["#!/bin/sh", "host=$1; shift", "case $host in", *cases, "esac\n"]))
    path.chmod(0o755)
    return path


def _output_of(command: list[str], variables: dict[str, str]) -> str:
    # On SIGTERM, the launcher also ends the ranks.
    done = subprocess.run(
        ["timeout", "--foreground", "--kill-after=10", str(_TIMEOUT_S), *command],
        env=os.environ | _OPEN_MPI | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise RuntimeError(f"the job exited with {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def _sent_bytes(space: str) -> int:
    text = subprocess.check_output(
        ["ip", "-n", space, "-json", "-stats", "link", "show", INTERFACE]
    )
    return int(json.loads(text)[0]["stats64"]["tx"]["bytes"])
