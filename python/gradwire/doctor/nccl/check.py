"""The order of the check, which the ranks keep through the launcher's store."""

from __future__ import annotations

import os
import socket
import sys
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch.distributed as dist

from gradwire.doctor import interfaces
from gradwire.doctor.job import Job
from gradwire.doctor.nccl import report
from gradwire.doctor.nccl.collectives import Planned
from gradwire.doctor.nccl.findings import compare
from gradwire.doctor.nccl.runs import PLUGIN, RUNS, Run, run_child
from gradwire.errors import ArgumentError


def check(job: Job, kind: str, timeout_s: float, *, as_json: bool, ranks: int | None = None) -> int:
    """Print the report on rank 0, and return the same exit code on all ranks."""
    if not dist.is_nccl_available():
        raise ArgumentError("--nccl needs the CUDA build of PyTorch, and this build has no NCCL")
    store, rank, world = next(dist.rendezvous("env://", timeout=timedelta(seconds=timeout_s)))
    if world == 1:
        raise ArgumentError("there is only one rank; start the doctor on at least two GPUs")
    store = dist.PrefixStore("doctor", store)
    # A child that hangs ends after one time-out, and its parent must still be heard then.
    store.set_timeout(timedelta(seconds=2 * timeout_s))

    def keys(name: str) -> list[str]:
        return [f"{name}/rank {each}" for each in range(world)]

    own = f"{kind} {job}" + (f" for {ranks} ranks" if ranks else "")
    for each, other in enumerate(interfaces.gather(store, rank, world, "job", own)):
        if other != own:
            raise ArgumentError(f"arguments differ: {own} here, but {other} on rank {each}")
    nodes = interfaces.survey(store, rank, world)
    is_rehearsal = len(set(interfaces.gather(store, rank, world, "host", _host_id()))) == 1
    if not is_rehearsal and ranks not in (None, world):
        interfaces.leave(store, rank, world)
        raise ArgumentError(
            f"--ranks {ranks} applies only on one machine. On several nodes, the doctor predicts "
            f"for their {world} ranks"
        )

    runs: dict[str, list[Run]] = {}
    plan: list[Planned] = []
    for number, name in enumerate(RUNS, 1):
        if rank == 0:
            sys.stderr.write(f"Running NCCL {name} (run {number} of {len(RUNS)})\n")
        count_failures = partial(store.add, f"{name}/failures", 0)
        run = run_child(name, plan, count_failures, nodes[rank], is_rehearsal=is_rehearsal)
        store.add(f"{name}/failures", int(bool(run.failure)))
        store.add(f"{name}/records", int(bool(run.record)))
        store.set(keys(name)[rank], run.as_json())
        store.wait(keys(name))
        if rank == 0:
            runs[name] = [Run.from_json(store.get(key)) for key in keys(name)]
        if count_failures() or (name == PLUGIN and not store.add(f"{name}/records", 0)):
            break
        plan = [(each.operation, each.data, each.elements) for each in run.samples]

    # A launcher ends all ranks when one fails, and the store may end with rank 0.
    if rank == 0:
        findings = compare(
            job, kind, runs, interfaces.advise(nodes), is_rehearsal=is_rehearsal, ranks=ranks
        )
        sys.stdout.write((report.as_json if as_json else report.as_text)(findings) + "\n")
        sys.stdout.flush()
        store.set("exit code", str(int(bool(findings.faults))))
    code = int(store.get("exit code"))
    interfaces.leave(store, rank, world)
    return code


def _host_id() -> str:
    """NCCL tells nodes apart by the same values, and uses no network within a node."""
    boot = Path("/proc/sys/kernel/random/boot_id")
    machine = socket.gethostname() + (boot.read_text() if boot.exists() else "")
    return os.environ.get("NCCL_HOSTID", machine)
