"""Direct preference optimization under FSDP2, with evaluation and checkpoints.

The policy starts as a copy of its frozen reference, and learns to prefer a text's true continuation
to a shuffled one. Usage: torchrun ... dpo_job.py STEPS GRADWIRE. Each rank writes RANK.json.
"""

import ctypes
import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed import fsdp

from testbed.training import SMALL
from testbed.training.task import TOKENS, Task, blocks, full_weights

PROMPT, BETA = TOKENS // 2, 0.1
EVALUATION_STEPS, CHECKPOINT_STEPS = 25, 75


def sharded(model):
    for module in [*blocks(model), model]:
        fsdp.fully_shard(module, mp_policy=fsdp.MixedPrecisionPolicy(torch.bfloat16))
    return model


def preference(model, pair):
    """Return by how much the first answer's log-probability exceeds the second's."""
    logits = model(pair)[:, PROMPT - 1 : -1].float()
    chosen, rejected = logits.log_softmax(-1).gather(2, pair[:, PROMPT:, None]).sum((1, 2))
    return chosen - rejected


def dpo_loss(task, policy, reference):
    pair = task.batch().repeat(2, 1)
    pair[1, PROMPT:] = pair[0, PROMPT + torch.randperm(TOKENS - PROMPT).cuda()]
    margin = preference(policy, pair)
    with torch.no_grad():
        baseline = preference(reference, pair)
    return -torch.nn.functional.logsigmoid(BETA * (margin - baseline))


def save_checkpoint(policy, optimizer):
    """Gather the weights and the optimizer's moments, and return their hash."""
    moments = [own[name] for own in optimizer.state.values() for name in ("exp_avg", "exp_avg_sq")]
    tensors = [t.cpu() for t in [*full_weights(policy), *(m.full_tensor() for m in moments)]]
    if dist.get_rank() == 0:
        torch.save(tensors, "checkpoint.pt")
    return hashlib.sha256(b"".join(t.numpy().tobytes() for t in tensors)).hexdigest()


def observe(command):
    ctypes.CDLL(None).malloc_trim(0)
    status = Path("/proc/self/status").read_text()
    done = subprocess.run([command, "status", "--json", str(os.getpid())], capture_output=True)
    return {
        "resident_bytes": 1024 * int(status.partition("RssAnon:")[2].split()[0]),
        "record": next(iter(json.loads(done.stdout)), None),
    }


def main(steps, command):
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    task = Task(SMALL, steps, 0, False, print)
    policy, reference = sharded(task.model()), sharded(task.model().requires_grad_(False))
    optimizer = torch.optim.AdamW(policy.parameters(), 5e-6, fused=True)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 0.01, total_iters=100)
    torch.manual_seed(1 + dist.get_rank())
    result = {"losses": [], "evaluations": [], "checkpoints": [], "observations": []}
    for step in range(1, steps + 1):
        (loss := dpo_loss(task, policy, reference)).backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        result["losses"].append(loss.item())
        if step % EVALUATION_STEPS == 0:
            result["observations"].append(observe(command))
            with torch.no_grad():
                result["evaluations"] += [
                    dpo_loss(task, policy, reference).item() for _ in range(3)
                ]
            policy.reshard()
        if step % CHECKPOINT_STEPS == 0:
            result["checkpoints"].append(save_checkpoint(policy, optimizer))
    result["parameters"] = sum(p.numel() for p in policy.parameters())
    Path(f"{dist.get_rank()}.json").write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
