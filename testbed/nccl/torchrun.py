"""Run a PyTorch script under torchrun on emulated hosts, with NVIDIA's NCCL and no GPU."""

import contextlib
import socket
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from testbed import ROOT
from testbed.cuda import ON_CUDA
from testbed.links import INTERFACE, address
from testbed.nccl.ranks import environment


def torchrun(
    script: Sequence[str],
    prefixes: Sequence[Sequence[str]],
    per_host: int,
    variables: Mapping[str, str],
    folder: Path,
    timeout: float = 1800,
    python: Sequence[str] = (ON_CUDA, "python"),
) -> list[str]:
    """Run torchrun behind each host's prefix, and return the logs, which also stay in `folder`.

    The hosts use loopback unless NCCL_SOCKET_IFNAME names the emulated link.
    """
    interface = variables.get("NCCL_SOCKET_IFNAME", "lo")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    launcher = [*python, "-m", "torch.distributed.run", f"--master-port={port}"]
    launcher += [f"--master-addr={address(0) if interface == INTERFACE else '127.0.0.1'}"]
    launcher += [f"--nnodes={len(prefixes)}", f"--nproc-per-node={per_host}"]
    commands = [[*own, *launcher, f"--node-rank={i}", *script] for i, own in enumerate(prefixes)]
    return run_on_hosts(commands, variables, folder, timeout)


def run_on_hosts(
    commands: Sequence[Sequence[str]], variables: Mapping[str, str], folder: Path, timeout: float
) -> list[str]:
    """Run each host's command in `folder`, and return the logs. If one fails, all are stopped."""
    settings = {
        "PYTHONPATH": str(ROOT),
        "GLOO_SOCKET_IFNAME": variables.get("NCCL_SOCKET_IFNAME", "lo"),
        "OMP_NUM_THREADS": "1",
        "TORCH_CPP_LOG_LEVEL": "ERROR",  # c10d warns that there is no DNS.
        "HF_HUB_OFFLINE": "1",
        **variables,
    }
    logs = [folder / f"host{host}.log" for host in range(len(commands))]
    with contextlib.ExitStack() as cleanup:
        processes = []
        for host, command in enumerate(commands):
            process = subprocess.Popen(
                command,
                cwd=folder,
                env=environment(host, settings),
                stdout=cleanup.enter_context(logs[host].open("w")),
                stderr=subprocess.STDOUT,
            )
            processes.append(cleanup.enter_context(process))
            cleanup.callback(process.terminate)
        deadline = time.monotonic() + timeout
        while (codes := {process.poll() for process in processes}) != {0}:
            if any(codes) or time.monotonic() > deadline:
                problem = "the job failed" if any(codes) else f"the job took over {timeout} s"
                raise RuntimeError("\n".join([problem, *map(_tail, logs)]))
            time.sleep(0.1)
    return [log.read_text(errors="replace") for log in logs]


def _tail(log: Path) -> str:
    lines = log.read_text(errors="replace").splitlines()
    return "\n".join([f"{log.stem}:", *[line for line in lines if "NCCL INFO" not in line][-100:]])
