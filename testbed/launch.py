"""Run a command on each emulated host."""

import contextlib
import os
import subprocess
import time
from typing import IO

from testbed.links import INTERFACE, Link, network, on_host


def run_ranks(
    link: str, commands: list[list[str]], stdout: IO[str] | None = None, per_host: int = 1
) -> None:
    """Wait for all commands. If one fails, stop the others and raise RuntimeError.

    Each command has its own host name and `per_host` cores, one for each rank that it starts.
    """
    cores = sorted(os.sched_getaffinity(0))
    environment = os.environ | {"GLOO_SOCKET_IFNAME": INTERFACE, "OMP_NUM_THREADS": "1"}
    environment.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")  # c10d warns that there is no DNS
    with network(Link.parse(link), len(commands)) as spaces, contextlib.ExitStack() as cleanup:
        processes = []
        for host, (space, command) in enumerate(zip(spaces, commands, strict=True)):
            own_cores = (cores[(host * per_host + i) % len(cores)] for i in range(per_host))
            prefix = [*on_host(space, host), "taskset", "-c", ",".join(map(str, own_cores))]
            process = subprocess.Popen([*prefix, *command], env=environment, stdout=stdout)
            processes.append(cleanup.enter_context(process))
            cleanup.callback(process.terminate)
        while any(process.returncode is None for process in processes):
            time.sleep(0.2)
            for host, process in enumerate(processes):
                if process.poll():
                    raise RuntimeError(f"{link}: host {host} exited with {process.returncode}")
