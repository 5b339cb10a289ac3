"""Start the processes of a benchmark: the capture of gradients, and a command on each host."""

import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import IO

from bench.training.links import INTERFACE, Link, network, on_host


def autocast_capture(folder: Path, model: str, micro_batches: int) -> Path:
    return folder / f"{model}-autocast-{micro_batches}.safetensors"


def capture_missing(models: set[str], folder: Path, seed: int = 0) -> None:
    if missing := [m for m in sorted(models) if not (folder / f"{m}-f32.safetensors").exists()]:
        _capture(folder, seed, "--models", *missing)


def capture_missing_autocast(model: str, counts: set[int], folder: Path, seed: int = 0) -> None:
    """counts: the numbers of accumulated micro-batches."""
    if missing := [str(n) for n in counts if not autocast_capture(folder, model, n).exists()]:
        _capture(folder, seed, "--models", model, "--autocast", *missing)


def _capture(folder: Path, seed: int, *options: str) -> None:
    capture = [sys.executable, "-m", "bench.training.capture", str(folder), f"--seed={seed}"]
    if subprocess.run([*capture, *options], check=False).returncode:
        sys.exit("capturing gradients failed; it needs the `pretrained` extra and Hugging Face")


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
