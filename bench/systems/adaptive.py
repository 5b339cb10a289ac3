"""Step times of `adaptive` on two ranks while a shaped link changes tenfold. Needs root."""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import time

from testbed.launch import run_ranks
from testbed.links import INTERFACE, address

MEGABITS = [100, 10, 100]
STEPS = 40  # at each bandwidth
WINDOW = 5  # steps per printed median


def train(rank: int, spec: str) -> None:
    """Train the small GPT inside this rank's network namespace."""
    import gradwire.torch
    import torch

    from testbed.datasets import english_text
    from testbed.models import LENGTH, Gpt

    torch.distributed.init_process_group(
        "gloo", f"tcp://{address(0)}:29500", rank=rank, world_size=2
    )
    torch.manual_seed(rank)
    text = torch.tensor(list(english_text(2**17))).unfold(0, LENGTH + 1, 1)
    model = torch.nn.parallel.DistributedDataParallel(Gpt())
    state = gradwire.torch.attach(model, spec)
    optimizer = torch.optim.AdamW(model.parameters())
    for megabits in MEGABITS:
        shape = f"tbf rate {megabits}mbit burst 16kb limit 4mb"
        subprocess.run(f"tc qdisc change dev {INTERFACE} root {shape}".split(), check=True)
        milliseconds = []
        for _ in range(STEPS):
            began, sent = time.perf_counter(), state.stats().sent_bytes
            rows = text[torch.randint(len(text), (2,))]
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(model(rows[:, :-1]).mT, rows[:, 1:]).backward()
            optimizer.step()
            milliseconds.append(1e3 * (time.perf_counter() - began))
        medians = [statistics.median(milliseconds[k : k + WINDOW]) for k in range(0, STEPS, WINDOW)]
        cells = [megabits, *medians, (state.stats().sent_bytes - sent) / 1e3]
        if rank == 0:
            print("|", " | ".join(f"{cell:.0f}" for cell in cells), "|", flush=True)
    torch.distributed.barrier()
    state.close()


def main() -> None:
    """Start both ranks, or be one."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("spec", nargs="?", default="adaptive(target_ms=100)")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank is not None:
        train(options.rank, options.spec)
        return
    print(f"Mbit/s, median ms of every {WINDOW} steps, kB in the last step", flush=True)
    command = [sys.executable, "-m", "bench.systems.adaptive", options.spec, "--rank"]
    run_ranks(f"{MEGABITS[0]}mbit", [[*command, str(rank)] for rank in range(2)])


if __name__ == "__main__":
    main()
