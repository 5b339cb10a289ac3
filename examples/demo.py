"""Train a small GPT on two ranks with and without gradwire: python -m examples.demo

The ranks run in two network namespaces joined by a slow link. If the system forbids that, they use
the loopback interface, where fewer bytes save no time. Exits with 1 unless lossless training is
bit-identical to plain DDP.
"""

import datetime
import hashlib
import itertools
import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import gradwire.torch
import torch
import torch.distributed as dist

from testbed import launch, links, models, user_namespace

RANKS, STEPS = 2, 30
TOKENS = 8  # per rank and step: many CPUs have no fast bfloat16 matrix products
LINK = "100mbit"
PLAIN, LOSSLESS = "plain DDP", "lossless"
EXACT = (LOSSLESS, "hhuff")  # The second is the hybrid Huffman codec of docs/papers/codec.md.
LOSSY = ("qsgd", "powersgd", "dgc")


class Run(NamedTuple):
    """What one rank measured with one spec."""

    losses: list[float]
    weights_hash: str
    step_bytes: int
    step_ms: float


def train(spec: str, rank: int, steps: int) -> Run:
    task = models.Text(seed=0, ranks=RANKS, rank_batch=1)
    model = task.model = torch.nn.parallel.DistributedDataParallel(task.model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    if spec != PLAIN:
        gradwire.torch.attach(model, spec, optimizer=optimizer)
    losses, times = [], []
    for batches in itertools.islice(task.batches(0), steps):
        start = time.perf_counter()
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = task.loss(models.Batch(*(x[:, :TOKENS] for x in batches[rank])))
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
        times.append(1e3 * (time.perf_counter() - start))
    weights = b"".join(p.detach().numpy().tobytes() for p in model.parameters())
    step_bytes = len(weights)  # between two ranks, an all-reduce sends every byte once
    if spec != PLAIN:
        stats = gradwire.torch.stats(model)
        step_bytes = (stats.sent_bytes + stats.plain_bytes) // steps
    return Run(losses, hashlib.sha256(weights).hexdigest(), step_bytes, statistics.median(times))


def run_rank(rank: int, folder: str) -> None:
    torch.set_num_threads(1)
    timeout = datetime.timedelta(minutes=5)
    dist.init_process_group("gloo", f"file://{folder}/store", timeout, RANKS, rank)
    runs = {spec: train(spec, rank, STEPS) for spec in (PLAIN, *EXACT, *LOSSY)}
    Path(folder, f"{rank}.json").write_text(json.dumps(runs))
    dist.barrier()
    dist.destroy_process_group()


def start_on_link(folder: str) -> None:
    print(f"Link: {links.Link.parse(LINK)}, emulated between two network namespaces.", flush=True)
    command = [sys.executable, "-m", "examples.demo"]
    launch.run_ranks(LINK, [[*command, str(rank), folder] for rank in range(RANKS)])


def start_on_loopback(folder: str, reason: str) -> None:
    print("Link: loopback, so step times show only what compression costs.")
    print(f"No slow link is emulated, because {reason}.", flush=True)
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo" if sys.platform == "linux" else "lo0")
    torch.multiprocessing.spawn(run_rank, (folder,), nprocs=RANKS)


def report(ranks: list[dict[str, Run]]) -> int:
    """Print rank 0's figures, compare the bits on every rank and return the exit code."""
    plain = ranks[0][PLAIN]
    print(f"\n{'spec':16}  bytes per step  of plain  ms per step  speed-up  late loss")
    for spec, run in ranks[0].items():
        late_loss = statistics.fmean(run.losses[len(run.losses) // 2 :])
        print(
            f"{spec:16}{run.step_bytes:16,}{run.step_bytes / plain.step_bytes:10.1%}"
            f"{run.step_ms:13.0f}{plain.step_ms / run.step_ms:9.2f}x{late_loss:11.6f}"
        )
    for (rank, runs), spec in itertools.product(enumerate(ranks), EXACT):
        for field, name in (("losses", "losses"), ("weights_hash", "weights")):
            # Unlike ==, repr tells -0.0 from 0.0 and matches NaN with NaN.
            if repr(getattr(runs[spec], field)) != repr(getattr(runs[PLAIN], field)):
                print(f"demo: {spec}, rank {rank}: {name} differ from plain DDP's", file=sys.stderr)
                return 1
    print(
        f"\nLate loss is the mean of the run's second half. The last {len(LOSSY)} specs are lossy."
    )
    print(
        "All rows have the same learning rate. dgc is still in its warm-up, and sends less later."
    )
    exact = " and ".join(f'"{spec}"' for spec in EXACT)
    print(f"With {exact}, all losses and the final weights are bit-identical to plain DDP.")
    print(f'In your own script: gradwire.torch.attach(model, "{LOSSLESS}"). More in examples/.')
    return 0


def main() -> int:
    why_no_link = None
    try:
        with links.network(links.Link.parse(LINK), RANKS):
            pass
    except (OSError, RuntimeError):
        try:
            return user_namespace.run_module("examples.demo")
        except user_namespace.UnavailableError as reason:
            why_no_link = str(reason)
    print(f"Training a small GPT (bf16 autocast): {RANKS} ranks, {STEPS} steps of {TOKENS} tokens.")
    with tempfile.TemporaryDirectory() as folder:
        if why_no_link:
            start_on_loopback(folder, why_no_link)
        else:
            start_on_link(folder)
        ranks = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(RANKS)]
    return report([{spec: Run(*run) for spec, run in runs.items()} for runs in ranks])


if __name__ == "__main__":
    if len(sys.argv) == 3:
        run_rank(int(sys.argv[1]), sys.argv[2])
    else:
        sys.exit(main())
