"""The manual's loop saves on SIGTERM under torchrun, although its DataLoader has workers."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from guides import ROOT, snippets_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.pages,
    pytest.mark.timeout(300),
    pytest.mark.skipif(torch.__version__ < "2.13", reason="needs PyTorch 2.13"),
]

#: In its third step, this job has another process send SIGTERM to the targets.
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
        subprocess.run(f"kill -TERM {{target}}", shell=True, start_new_session=True, check=True)
    while not signals:
        time.sleep(0.01)
    for child in children:
        child.join(0.2)
        assert child.is_alive()

model.register_forward_pre_hook(preempt)
{loop}
dist.destroy_process_group()
"""


def preempt(loop: str, targets: str, folder: Path) -> int:
    """Check that both ranks save the third step, and return torchrun's exit code."""
    (folder / "train.py").write_text(JOB.format(loop=loop, targets=targets))
    command = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
    command += ["--standalone", "--local-addr=127.0.0.1", "train.py"]
    done = subprocess.run(command, cwd=folder, env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"})
    saved = [torch.load(folder / f"rank{rank}.pt") for rank in range(2)]
    assert [each["gradwire"]["stats"]["steps"] for each in saved] == [3, 3]
    assert torch.equal(*(each["model"]["module.weight"] for each in saved))
    return done.returncode


def test_the_guides_loop_saves_when_torchrun_passes_sigterm_on(tmp_path):
    (loop,) = snippets_of("lossy#Preemption")
    preempt(loop, "[os.getppid()] if dist.get_rank() == 0 else []", tmp_path)


def test_the_references_workers_survive_sigterm_and_still_end_with_their_rank(tmp_path):
    (loop,) = snippets_of("lossy#Preemption")
    section = (ROOT / "docs/reference/lossy.md").read_text().split("### Saving on a signal")[1]
    shield = re.search(r"```python\n(.*?)```", section, re.DOTALL)[1]
    loop = loop.replace("lambda _: os.setpgrp()", 'shield_worker, "persistent_workers": True')
    assert (
        preempt(shield + loop, "[child.pid for child in children] + [os.getpid()]", tmp_path) == 0
    )
