"""Loss and bytes of Optimus-CC on 2 stages x 2 replicas: python -m bench.systems.optimus."""

from __future__ import annotations

import argparse
import os
import tempfile
from typing import Any

import gradwire.torch
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

from testbed.datasets import english_text
from testbed.models import Gpt

WIDTH, LENGTH, MICRO_BATCHES, SEQUENCES = 64, 32, 4, 16
TEST_BYTES, TEST_BATCHES = 2**18, 32
SPECS = [
    "none",
    "optimus(matrix_rank=8,replica_rank=8)",
    "optimus(matrix_rank=8,replica_rank=8,feedback=false)",
]


class Half(nn.Module):  # type: ignore[misc]
    """One block of a two-block GPT, with its input or its output layer."""

    def __init__(self, index: int) -> None:
        super().__init__()
        gpt = Gpt(WIDTH, layers=2, length=LENGTH)
        self.index, self.token, self.block = index, gpt.token, gpt.blocks[index]
        self.end = gpt.norm if index else gpt.place

    def forward(self, x: Any) -> Any:
        """Map tokens to activations, or activations to logits."""
        if self.index == 0:
            return self.block(self.token(x) + self.end.weight)
        return nn.functional.linear(self.end(self.block(x)), self.token.weight)


def cross_entropy(logits: Any, targets: Any) -> Any:
    """Return the mean loss per byte."""
    return nn.functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


def train(spec: str, text: Any, steps: int, seed: int) -> None:
    """Train once; the first replica prints its held-out loss and bytes per step."""
    os.environ["GRADWIRE_DISABLE"] = "1" if spec == "none" else "0"
    gradwire.torch.register_backend("lossless(level=0)", min_bytes=4096)
    pipeline, _ = dist.new_subgroups_by_enumeration([[0, 1], [2, 3]], backend="gradwire")
    replicas, _ = dist.new_subgroups_by_enumeration([[0, 2], [1, 3]])
    torch.manual_seed(seed)
    module = Half(pipeline.rank())
    stage = PipelineStage(module, module.index, 2, torch.device("cpu"), group=pipeline)
    schedule = Schedule1F1B(stage, MICRO_BATCHES, loss_fn=cross_entropy)
    state = gradwire.torch.attach_pipeline(
        schedule,
        "optimus" if spec == "none" else spec,
        replicate_group=replicas,
        tied=module.token.weight,
    )

    def run(call: Any, starts: Any) -> list[Any]:
        rows, losses = text[starts[:, None] + torch.arange(LENGTH + 1)].long(), list[Any]()
        call(*[rows[:, :-1]] * stage.is_first, target=rows[:, 1:], losses=losses)
        return losses

    optimizer = torch.optim.AdamW(module.parameters(), betas=(0.9, 0.95), fused=True)
    order = torch.randint(TEST_BYTES, len(text) - LENGTH, (steps, 2, SEQUENCES))
    for step, starts in enumerate(order):
        optimizer.param_groups[0]["lr"] = 5e-3 * min((step + 1) / 20, 1 - step / steps)
        run(schedule.step, starts[replicas.rank()])
        optimizer.step()
        optimizer.zero_grad()
    if replicas.rank() == 0:
        links = state.stats() | {"pipeline group": gradwire.torch.stats(pipeline)}
        report = {name: (s.sent_bytes + s.plain_bytes) // steps for name, s in links.items()}
        held_out = torch.linspace(0, TEST_BYTES - LENGTH - 1, TEST_BATCHES * SEQUENCES).long()
        with torch.no_grad():
            losses = [x for starts in held_out.split(SEQUENCES) for x in run(schedule.eval, starts)]
        result = f", loss {sum(losses) / len(losses):.4f}" if losses else ""
        print(f"{spec}, seed {seed}, stage {module.index}: {report}{result}", flush=True)
    state.close()
    dist.barrier()
    dist.destroy_process_group(pipeline)


def worker(rank: int, folder: str, text: Any, arguments: argparse.Namespace) -> None:
    """Train with each seed and spec."""
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=4)
    for seed in arguments.seeds:
        for spec in arguments.specs:
            train(spec, text, arguments.steps, seed)
    dist.destroy_process_group()


def main() -> None:
    """Start four ranks."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--specs", nargs="+", default=SPECS)
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    text = torch.frombuffer(bytearray(english_text()), dtype=torch.uint8)
    with tempfile.TemporaryDirectory() as folder:
        shared = (folder, text, arguments)
        torch.multiprocessing.start_processes(worker, shared, 4, start_method="fork")


if __name__ == "__main__":
    main()
