"""The manual's loop saves on a signal under torchrun, and its DataLoader leaves no workers."""

import ctypes
import os
import re
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from guides import snippets_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.pages,
    pytest.mark.timeout(300),
]

#: In its third step, this job has another process send a signal to the targets.
JOB = """
import multiprocessing, os, subprocess, time
import gradwire.torch, torch, torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
optimizer = torch.optim.AdamW(model.parameters())
state = gradwire.torch.attach(model, "powersgd", optimizer=optimizer)
dataset = torch.randn(800, 256)

def preempt(module, inputs):
    if state.stats().steps != 2:
        return
    children = multiprocessing.active_children()
    assert children
    dist.barrier()
    for target in {targets}:
        subprocess.run(f"kill -{name} {{target}}", shell=True, start_new_session=True, check=True)
    while not signals:
        time.sleep(0.01)
    for child in children:
        child.join(0.2)
        assert child.is_alive()

model.register_forward_pre_hook(preempt)
{loop}
dist.destroy_process_group()
"""


def preempt(loop: str, name: str, targets: str, folder: Path) -> int:
    """Check that both ranks save the third step, and return torchrun's exit code."""
    (folder / "train.py").write_text(JOB.format(loop=loop, name=name, targets=targets))
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command += ["--standalone", "--local-addr=127.0.0.1"]
    command += [f"--signals-to-handle=SIG{name}", "train.py"]
    done = subprocess.run(command, cwd=folder, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"})
    saved = [torch.load(folder / f"rank{rank}.pt") for rank in range(2)]
    assert [each["gradwire"]["stats"]["steps"] for each in saved] == [3, 3]
    assert torch.equal(*(each["model"]["module.weight"] for each in saved))
    return done.returncode


def guides_loop() -> str:
    return snippets_of("lossy#Preemption")[0]


def shielded_loop() -> str:
    """Return the guide's loop with its shielded loader."""
    _, shield = snippets_of("lossy#Preemption")
    loop, count = re.subn(r"^batches = .*\n", shield, guides_loop(), flags=re.MULTILINE)
    assert count == 1
    return loop


@pytest.mark.parametrize(("loop", "name"), [(guides_loop, "USR1"), (shielded_loop, "TERM")])
def test_the_loop_saves_when_torchrun_passes_its_signal_on(tmp_path, loop, name):
    preempt(loop(), name, "[os.getppid()] if dist.get_rank() == 0 else []", tmp_path)


def test_shielded_workers_survive_sigterm_and_still_end_with_their_rank(tmp_path):
    loop = shielded_loop().replace("**workers", "persistent_workers=True, **workers")
    assert preempt(loop, "TERM", "[child.pid for child in children] + [os.getpid()]", tmp_path) == 0


#: Texts travel through a pipe. A worker that is blocked on it never notices that its rank is gone.
STUCK_RANK = """
import multiprocessing, sys, torch

dataset = [f"{{i:4}} " * 800 for i in range(1000)]
{loader}
batches = iter(batches)
next(batches), next(batches)  # Both workers have started.
print(*(worker.pid for worker in multiprocessing.active_children()), flush=True)
sys.stdin.read()
"""


def pidfd_open(pid):
    """Conda's `os` lacks it. The call has this number on every architecture."""
    return ctypes.CDLL(None).syscall(434, pid, 0)


@pytest.mark.parametrize("loop", [guides_loop, shielded_loop])
def test_torchruns_final_sigkill_leaves_no_worker_behind(loop):
    command = [sys.executable, "-c", STUCK_RANK.format(loader=loop().split("\nparts = ")[0])]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, start_new_session=True, **pipes) as rank:
        pids = [int(pid) for pid in rank.stdout.readline().split()]
        groups, workers = list(map(os.getpgid, pids)), list(map(pidfd_open, pids))
        os.killpg(rank.pid, signal.SIGKILL)
    ends = zip(pids, workers, strict=True)
    left = [pid for pid, worker in ends if not select.select([worker], [], [], 30)[0]]
    for pid in left:
        os.kill(pid, signal.SIGKILL)
    for worker in workers:
        os.close(worker)
    assert (groups, left) == ([rank.pid] * 2, [])
