"""What dgc sends between nodes on the device, beside the host's route with exact selection.

Both train with SGD and momentum, and must end with the same weights. Bytes count from the third
step on. Memory is the most that a rank has beside its state, over plain DDP's in the same steps.
It needs the stand-in's counters: `testbed/cuda/run.sh python -m bench.gpu.dgc_traffic`.
"""

import argparse
import itertools
import sys
from typing import NamedTuple

import gradwire.torch
import torch
import torch.distributed as dist

from bench.gpu import ranks
from bench.gpu.traffic import FIRST_STEPS, TASKS
from bench.methods.distilgpt2 import MODEL
from testbed.cuda import controls
from testbed.models import Batch
from testbed.training import local_model


class Run(NamedTuple):
    sent: int
    repeats: int
    memory: int
    gradient_bytes: int
    weights: torch.Tensor


def train(args: argparse.Namespace, spec: str, place: str | None) -> Run:
    task, device = TASKS[args.task](), torch.device("cuda", 0)
    model = task.model(seed=0).to(device)
    model = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(model.parameters(), args.rate, momentum=0.9)
    state = gradwire.torch.attach(model, spec, optimizer=optimizer, state=place)
    assert isinstance(state, gradwire.torch.HookState)
    state_bytes = state._lossy.means.tensors.state_bytes() if state._lossy else 0
    counts, memory = [], 0
    for step, shares in enumerate(
        itertools.islice(task.batches(0, dist.get_world_size()), args.steps)
    ):
        torch.cuda.reset_peak_memory_stats()
        task.loss(model, Batch(*(part.to(device) for part in shares[dist.get_rank()]))).backward()
        held = torch.cuda.max_memory_allocated() + controls.counts().pool_bytes - state_bytes
        memory = max(memory, held if step >= FIRST_STEPS else 0)
        optimizer.step()
        optimizer.zero_grad()
        torch.cuda.empty_cache()  # All ranks share the host's memory.
        counts.append((state.stats().between_nodes.sent_bytes, state.stats().repeats))
    state.close()
    totals = torch.tensor(counts[-1]) - torch.tensor(counts[FIRST_STEPS - 1])
    dist.all_reduce(totals := totals.to(device))
    weights = torch.cat([p.detach().flatten().cpu() for p in model.parameters()])
    return Run(int(totals[0]), int(totals[1]), memory, weights.nbytes, weights)


def measure(args: argparse.Namespace, spec: str, plain_memory: int) -> str:
    own = train(args, spec, "device")
    host = train(args, spec, "host")
    dist.all_reduce(
        most := torch.tensor(own.memory - plain_memory, device="cuda"), dist.ReduceOp.MAX
    )
    cells = [
        f"{own.sent / host.sent:.2f}",
        str(own.repeats),
        f"{int(most) / 2**20:.0f} ({own.gradient_bytes / 2**20:.0f})",
        "equal" if torch.equal(own.weights, host.weights) else "different",
    ]
    return " | ".join(cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("specs", nargs="*", default=["dgc(exact=true,warmup=0)"])
    parser.add_argument("--layout", default="2x1", help="nodes times ranks on each")
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--rate", type=float, default=0.01)
    args = parser.parse_args()
    if ranks.is_rank():
        ranks.join()
        short = argparse.Namespace(**vars(args) | {"steps": FIRST_STEPS + 1})
        plain_memory = train(short, "none", None).memory
        for spec in args.specs:
            row = measure(args, spec, plain_memory)
            ranks.report(f"| {args.task} | {args.layout} | `{spec}` | {row} |")
        dist.destroy_process_group()
        return
    if args.task == "distilgpt2":
        local_model(MODEL)
    nodes, per_node = map(int, args.layout.split("x"))
    variables = {"NCCL_SOCKET_IFNAME": "lo", "CUDA_ON_CPU_REST": "1"}
    rows = ranks.launch("bench.gpu.dgc_traffic", sys.argv[1:], [[]] * nodes, per_node, variables)
    print("| Job | Ranks | Spec | Bytes over the host's | Repeats | MiB (gradient) | Weights |")
    print("|---|---|---|--:|--:|--:|---|", *rows, sep="\n")


if __name__ == "__main__":
    main()
