"""One rank of bench.methods.rates's fine-tuning, under FSDP2 in bf16."""

import argparse
import os
import time
from pathlib import Path

import gradwire.torch
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import fsdp
from transformers import GPT2LMHeadModel

from bench.methods.distilgpt2 import MODEL, DistilGpt2
from testbed.training.meter import Meter, sent_bytes
from testbed.training.results import Result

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


def fine_tune(spec: str, rate: float, schedule: int, steps: int) -> Result:
    """A run that stops before the end of its schedule is only timed, not evaluated."""
    task, model, meter = DistilGpt2(rate), sharded_model(), Meter()
    optimizer, result = task.optimizer(model.parameters()), meter.result
    if spec != "dense":
        gradwire.torch.attach(model, spec, optimizer=optimizer)

    def evaluate(step: int) -> None:
        if steps == schedule and step in (0, *EVALUATED_STEPS, steps):
            result.held_out_losses.append((step, held_out_loss(model, task)))
            model.reshard()  # Otherwise the next step would not gather the embedding.

    evaluate(0)
    batches = task.batches(0, dist.get_world_size())
    for step in range(steps):
        batch = next(batches)[dist.get_rank()]
        began, before = time.perf_counter(), sent_bytes()
        (loss := loss_of(model, *batch)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), task.max_norm)
        optimizer.param_groups[0]["lr"] = task.rate_at(step, schedule)
        optimizer.step()
        optimizer.zero_grad()
        torch.cuda.synchronize()
        result.seconds.append(round(time.perf_counter() - began, 3))
        result.sent_bytes.append(sent_bytes() - before)
        result.losses.append(loss.item())
        evaluate(step + 1)
    return meter.end_job(model)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("spec")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--schedule", type=int, required=True, help="the steps of a whole run")
    parser.add_argument("--rate", type=float, required=True)
    args = parser.parse_args()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    result = fine_tune(args.spec, args.rate, args.schedule, args.steps)
    result.save(args.folder, args.spec, dist.get_rank())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
