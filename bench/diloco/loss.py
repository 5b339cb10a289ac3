"""Loss against bytes for DiLoCo and DDP on the accuracy study's GPT."""

import argparse
import os
import statistics
import tempfile

import torch
import torch.distributed as dist

from bench.diloco.settings import make_diloco
from testbed.links import open_socket_bytes
from testbed.tasks import DictionaryGpt

DDP = "ddp"
ROWS = [
    DDP,
    "none lr=1",
    "sparseloco(keep=0.04,decay=0.8,dense_vectors=false,defaults=plain) lr=2.5",
]
TASK = DictionaryGpt()


def train(row: str, seed: int, args: argparse.Namespace) -> tuple[float, float, float]:
    """Return the loss (on rank 0), bytes per step, and bits per value that a lossy method kept."""
    model = TASK.model(seed)
    optimizer = TASK.optimizer(model.parameters())
    if row != DDP:
        optimizer = make_diloco(row, model, optimizer)
    batches, before = TASK.batches(seed, 1 if row == DDP else args.sites), open_socket_bytes()
    for step in range(args.steps):
        optimizer.param_groups[0]["lr"] = TASK.rate_at(step, args.steps)
        optimizer.zero_grad()
        TASK.loss(model, next(batches)[dist.get_rank()]).backward()
        optimizer.step()
    if row == DDP:  # one process takes the global batch; the bytes are a ring all-reduce's
        ring = 2 * (1 - 1 / args.sites) * sum(p.nbytes for p in model.parameters())
        return TASK.score(model, args.split), ring, 0
    optimizer.sync()
    sent, lossy = open_socket_bytes() - before, optimizer.stats().lossy
    optimizer.close()
    bits = 8 * (lossy.index_bytes + lossy.value_bytes + lossy.frame_bytes) / max(lossy.selected, 1)
    return 0 if dist.get_rank() else TASK.score(model, args.split), sent / args.steps, bits


def worker(rank: int, folder: str, args: argparse.Namespace) -> None:
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=args.sites)
    for row in args.rows:
        if row == DDP and rank:
            continue
        losses, sent, bits = zip(*(train(row, seed, args) for seed in args.seeds), strict=True)
        if rank == 0:
            each = ", ".join(f"{loss:.4f}" for loss in losses)
            print(
                f"{row}: loss {statistics.mean(losses):.4f} ({each}), {statistics.mean(sent):.0f} "
                f"bytes per step and site, {statistics.mean(bits):.2f} bits per kept value",
                flush=True,
            )
    dist.barrier()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("rows", nargs="*", default=ROWS, help='such as "topk delay=3 lr=1"')
    parser.add_argument("--sites", type=int, default=4, choices=[2, 4, 8, 16])
    parser.add_argument("--steps", type=int, default=TASK.steps)
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--split", default="test", choices=["validation", "test"])
    args = parser.parse_args()
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    torch.set_num_threads(1)
    # Forked ranks share the text, and the modules that the first optimizer imports.
    next(TASK.batches(0, 1))
    TASK.optimizer(TASK.model(0).parameters())
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.start_processes(
            worker, (folder, args), args.sites, start_method="fork"
        )


if __name__ == "__main__":
    main()
