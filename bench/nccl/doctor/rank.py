"""One rank, which times the collectives of sharded steps on a few layers, without barriers.

It shares no code with the doctor, whose predictions it checks.
"""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor

from bench.nccl.doctor import LAYER_ELEMENTS, LAYERS
from testbed.training.results import Result
from testbed.training.task import LEARNING_RATE


def random_values(count: int, scale: float) -> Tensor:
    return torch.randn(count, device="cuda").mul_(scale)


def time_steps(steps: int, *, is_frozen: bool) -> Result:
    """All data is drawn first, because TCP would slow down after a pause."""
    count = LAYER_ELEMENTS // dist.get_world_size()
    masters = [random_values(count, 0.02) for _ in range(LAYERS)]
    data: list[tuple[list[Tensor], list[Tensor]]] = []
    for _ in range(steps):
        gradients = []
        for master in [] if is_frozen else masters:
            master.add_(random_values(count, LEARNING_RATE / 2))
            gradients.append(random_values(LAYER_ELEMENTS, 1e-3).bfloat16())
        data.append(([master.bfloat16() for master in masters], gradients))
    layer = torch.zeros(LAYER_ELEMENTS, dtype=torch.bfloat16, device="cuda")
    reduced, result = layer[:count].clone(), Result()
    dist.barrier()
    for shards, gradients in data:
        began = time.perf_counter()
        for shard in shards:
            dist.all_gather_single(layer, shard)
        for shard in reversed(shards):
            dist.all_gather_single(layer, shard)
            if gradients:
                dist.reduce_scatter_single(reduced, gradients.pop())
        result.losses.append(layer[0].item() + layer[-1].item() + reduced[-1].item())
        result.seconds.append(time.perf_counter() - began)
    return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("kinds", nargs="+")
    parser.add_argument("--steps", type=int, required=True)
    args = parser.parse_args()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    for index, kind in enumerate(args.kinds):
        torch.manual_seed(1000 * index + dist.get_rank())
        time_steps(args.steps, is_frozen=kind == "lora").save(args.folder, kind, dist.get_rank())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
