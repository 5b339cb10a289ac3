"""What the route through the kernels sends in real training: bytes, padding, repeats and memory.

Bytes are those that leave the nodes, over a ring's, from the third step on. Padding is a share of
them. The memory held is what `close` frees on a device.
Without a GPU, run it as `testbed/cuda/run.sh python -m bench.gpu.traffic`.
"""

import argparse
import hashlib
import itertools
import sys
from collections.abc import Iterator
from typing import Any

import gradwire.torch
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from bench.gpu import ranks
from bench.methods.distilgpt2 import MODEL, DistilGpt2
from testbed.models import Batch
from testbed.tasks import FashionCnn, Task, WideGpt
from testbed.training import local_model

FIRST_STEPS = 2  # They measure the first bucket, and then the rebuilt ones.


class DistilGpt2OnGpu(DistilGpt2):
    global_batch = 16

    def _build(self) -> nn.Module:
        model = self._pretrained().eval()
        model.register_forward_hook(lambda _model, _inputs, output: output.logits)
        return model


class ConvolutionalNet(FashionCnn):
    """Like a ResNet it has batch norm, and almost all of its parameters in 3 x 3 convolutions."""

    global_batch = 64

    def _build(self) -> nn.Module:
        layers: list[nn.Module] = []
        for before, after, stride in [(1, 32, 2), (32, 64, 2), (64, 128, 2), (128, 256, 1)]:
            layers += [nn.Conv2d(before, after, 3, stride, 1), nn.BatchNorm2d(after), nn.ReLU()]
        return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(256, 10))


TASKS: dict[str, type[Task]] = {
    "distilgpt2": DistilGpt2OnGpu,
    "gpt": WideGpt,
    "cnn": ConvolutionalNet,
    "sparse_cnn": FashionCnn,  # Its one large layer has 40% of zeros, which vary with the batch.
}


def train(args: argparse.Namespace, precision: str, **options: Any) -> Iterator[nn.Module]:
    """Yield the model after each backward pass."""
    task, device = TASKS[args.task](), torch.device("cuda", 0)
    dtype = torch.bfloat16 if precision == "bf16" else torch.float32
    model = task.model(seed=0).to(device, dtype)
    if args.fsdp:
        blocks = (block for m in model.modules() if isinstance(m, nn.ModuleList) for block in m)
        for module in (*blocks, model):
            fully_shard(module)
    else:
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    state = gradwire.torch.attach(model, "lossless", **options)
    optimizer = (torch.optim.SGD if args.sgd else task.optimizer)(model.parameters())
    batches = itertools.islice(task.batches(0, dist.get_world_size()), args.steps)
    for step, shares in enumerate(batches):
        inputs, targets = (tensor.to(device) for tensor in shares[dist.get_rank()])
        with torch.autocast("cuda", torch.bfloat16, precision == "autocast"):
            loss = task.loss(
                model, Batch(inputs.to(dtype) if inputs.is_floating_point() else inputs, targets)
            )
        loss.backward()
        yield model
        optimizer.param_groups[0]["lr"] = task.rate_at(step, args.steps)
        optimizer.step()
        optimizer.zero_grad()
        torch.cuda.empty_cache()  # All ranks share one device, or the host's memory.
    held = torch.cuda.memory_allocated()
    state.close()
    args.held_bytes = held - torch.cuda.memory_allocated()


def digest(model: nn.Module) -> str:
    hashed = hashlib.sha256()
    for parameter in model.parameters():
        local = getattr(parameter.grad, "to_local", parameter.grad.detach)()
        hashed.update(local.cpu().flatten().view(torch.uint8).numpy())
    return hashed.hexdigest()


def measure(args: argparse.Namespace, precision: str) -> str:
    counts, digests = [], []
    for model in train(args, precision):
        stats = gradwire.torch.stats(model)
        assert stats.route == "device", stats.why_not_device
        nodes = stats.between_nodes
        counts.append([nodes.sent_bytes, nodes.ring_bytes, stats.padding_bytes, stats.repeats])
        digests += [digest(model)] if args.check else []
    held_mib = args.held_bytes / 2**20
    del model
    if args.check:  # This option asks for the host's route, and changes none of its results.
        assert digests == [digest(m) for m in train(args, precision, piece_elements=2**18)]
    dist.all_reduce(totals := torch.tensor(counts, device="cuda"))
    steps = totals.cpu().diff(dim=0)[FIRST_STEPS - 1 :]
    sent, ring, padding, _ = steps.sum(0).tolist()
    cells = [
        f"{sent / ring:.3f}",
        f"{padding / sent:.1%}",
        f"{int(steps[:, 3].count_nonzero())} of {len(steps)}",
    ]
    return " | ".join([*cells, f"{held_mib:.0f}", "equal" if args.check else "not compared"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("--layout", default="2x1", help="nodes times ranks on each")
    parser.add_argument(
        "--precisions", nargs="+", default=["bf16", "autocast"], choices=["bf16", "autocast", "f32"]
    )
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--fsdp", action="store_true", help="FSDP2 instead of DDP")
    parser.add_argument("--sgd", action="store_true", help="saves the optimizer's memory")
    parser.add_argument("--check", action="store_true", help="compare with the host's route")
    args = parser.parse_args()
    if ranks.is_rank():
        ranks.join()
        name = f"{args.task}, {'FSDP2' if args.fsdp else 'DDP'} | {args.layout}"
        for precision in args.precisions:
            ranks.report(f"| {name} | {precision} | {measure(args, precision)} |")
        dist.destroy_process_group()
        return
    if args.task == "distilgpt2":
        local_model(MODEL)
    nodes, per_node = map(int, args.layout.split("x"))
    variables = {"NCCL_SOCKET_IFNAME": "lo", "CUDA_ON_CPU_REST": "1"}
    rows = ranks.launch("bench.gpu.traffic", sys.argv[1:], [[]] * nodes, per_node, variables)
    print(
        "| Job | Ranks | Precision | Bytes | Padding | Steps with a repeat | MiB held | Gradients |"
    )
    print("|---|---|---|--:|--:|--:|--:|---|", *rows, sep="\n")


if __name__ == "__main__":
    main()
