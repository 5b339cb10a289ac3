"""Train a small byte-level language model with FSDP2 and compressed collectives.

    torchrun --nproc-per-node 2 examples/fsdp2.py
    GRADWIRE_DISABLE=1 torchrun --nproc-per-node 2 examples/fsdp2.py    # the same losses
    torchrun --nproc-per-node 4 examples/fsdp2.py --replicas 2 --spec powersgd    # lossy HSDP

With --checkpoint FOLDER it saves at the end and resumes from there, with any number of ranks.
"""

import argparse
import os
from pathlib import Path
from pydoc_data.topics import topics

import gradwire.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

CONTEXT, WIDTH, BATCH = 8, 128, 16


def sharded_model(replicas: int) -> nn.Module:
    torch.manual_seed(0)  # fully_shard does not broadcast the initial weights
    blocks = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.GELU()) for _ in range(2)]
    embedding = nn.Embedding(256, WIDTH // CONTEXT)
    model = nn.Sequential(embedding, nn.Flatten(), *blocks, nn.Linear(WIDTH, 256))
    shape = (replicas, dist.get_world_size() // replicas)
    hybrid = dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard"))
    mesh = hybrid if replicas > 1 else hybrid["shard"]
    for module in [*blocks, model]:
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(param_dtype=torch.bfloat16))
    return model


def train(steps: int, checkpoint: Path | None, spec: str = "lossless", replicas: int = 1) -> None:
    model = sharded_model(replicas)
    # Deltas go between nodes. To show their size on one machine, let each rank be a node.
    world = dist.get_world_size()
    nodes = range(world) if os.environ.get("LOCAL_WORLD_SIZE") == str(world) else None
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    state = gradwire.torch.attach(model, spec, gather="delta", nodes=nodes, optimizer=optimizer)

    first = 0
    if checkpoint and (checkpoint / ".metadata").exists():
        weights, moments = get_state_dict(model, optimizer)
        saved = {"model": weights, "optimizer": moments, "gradwire": state, "step": 0}
        dcp.load(saved, checkpoint_id=checkpoint)
        set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments)
        first = saved["step"]

    windows = torch.tensor(list(topics["specialnames"].encode())).unfold(0, CONTEXT + 1, 1)
    for step in range(first, first + steps):
        torch.manual_seed(step * dist.get_world_size() + dist.get_rank())
        batch = windows[torch.randint(len(windows), (BATCH,))]
        loss = nn.functional.cross_entropy(model(batch[:, :-1]).float(), batch[:, -1])
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        if dist.get_rank() == 0:
            print(f"step {step}: loss {loss.item()}")

    if checkpoint:
        weights, moments = get_state_dict(model, optimizer)
        saved = {"model": weights, "optimizer": moments, "gradwire": state, "step": first + steps}
        dcp.save(saved, checkpoint_id=checkpoint)
    if dist.get_rank() == 0:
        stats = state.stats()
        last_hop = stats.to_owners + stats.from_owners
        if replicas == 1:  # Only methods with error feedback all-reduce between the shards.
            last_hop += stats.reduce_scatter
        print(f"size fraction of gradients: {last_hop.size_fraction:.3f}")
        print(f"size fraction of parameters: {stats.all_gather.size_fraction:.3f}")
    state.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--checkpoint", type=Path, help="folder to resume from and save to")
    parser.add_argument("--spec", default="lossless", help="such as qsgd; with replicas, powersgd")
    parser.add_argument("--replicas", type=int, default=1, help="of a hybrid mesh (HSDP)")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    if args.replicas < 1 or dist.get_world_size() % args.replicas:
        parser.error(f"--replicas must divide the number of ranks, {dist.get_world_size()}")
    train(args.steps, args.checkpoint, args.spec, args.replicas)
    dist.barrier()
    dist.destroy_process_group()
