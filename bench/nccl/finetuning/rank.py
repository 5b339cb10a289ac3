"""One rank of bench.methods.rates's fine-tuning, under FSDP2 in bf16. Rank 0 writes run.json."""

import json
import os
import sys
import time
from pathlib import Path

import gradwire.torch
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import fsdp
from transformers import GPT2LMHeadModel

from bench.methods.distilgpt2 import MODEL, DistilGpt2
from testbed.training.meter import sent_bytes

EVALUATED_STEPS = (10, 25, 50)


def sharded_model() -> nn.Module:
    model = GPT2LMHeadModel.from_pretrained(MODEL, use_cache=False).eval().cuda()
    mesh = dist.init_device_mesh("cuda", (dist.get_world_size(),))
    policy = fsdp.MixedPrecisionPolicy(torch.bfloat16, reduce_dtype=torch.bfloat16)
    for module in [*model.transformer.h, model]:
        fsdp.fully_shard(module, mesh=mesh, mp_policy=policy)
    return model


def loss_of(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    logits = model(inputs.cuda()).logits.flatten(0, 1).float()
    return nn.functional.cross_entropy(logits, targets.cuda().flatten())


def held_out_loss(model: nn.Module, task: DistilGpt2) -> float:
    own = (rows.chunk(dist.get_world_size())[dist.get_rank()] for rows in task.data["test"])
    with torch.no_grad():
        dist.all_reduce(loss := loss_of(model, *own))
    return float(loss) / int(dist.get_world_size())


def main(spec: str, rate: float, steps: int, stop: int) -> None:
    """The schedule has `steps`. A run that stops before its end is only timed, not evaluated."""
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    task, model = DistilGpt2(rate), sharded_model()
    optimizer = task.optimizer(model.parameters())
    if spec != "dense":
        gradwire.torch.attach(model, spec, optimizer=optimizer)
    curve = [(0, held_out_loss(model, task))] if stop == steps else []
    batches, seconds, sent = task.batches(0, dist.get_world_size()), [], []
    for step in range(stop):
        batch = next(batches)[dist.get_rank()]
        began, before = time.perf_counter(), sent_bytes()
        loss_of(model, *batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), task.max_norm)
        optimizer.param_groups[0]["lr"] = task.rate_at(step, steps)
        optimizer.step()
        optimizer.zero_grad()
        torch.cuda.synchronize()
        seconds.append(round(time.perf_counter() - began, 3))
        sent.append(sent_bytes() - before)
        if curve and step + 1 in (*EVALUATED_STEPS, steps):
            curve.append((step + 1, held_out_loss(model, task)))
            model.reshard()  # Otherwise the next step would not gather the embedding.
    if dist.get_rank() == 0:
        Path("run.json").write_text(json.dumps({"curve": curve, "seconds": seconds, "sent": sent}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]))
