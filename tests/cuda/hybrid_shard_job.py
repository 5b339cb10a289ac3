"""Trains with FSDP1's HYBRID_SHARD and no process groups, as Accelerate does."""

import os
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp

# The stand-in ignores this variable, so the script patches the number of devices.
visible = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
torch.manual_seed(0)
model = nn.Sequential(*(nn.Linear(768, 768, bias=False) for _ in range(2))).cuda()
with mock.patch("torch.cuda.device_count", return_value=len(visible)):
    model = fsdp.FullyShardedDataParallel(
        model,
        sharding_strategy=fsdp.ShardingStrategy.HYBRID_SHARD,
        auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy({nn.Linear}),
        mixed_precision=fsdp.MixedPrecision(torch.bfloat16, torch.bfloat16),
    )
optimizer = torch.optim.AdamW(model.parameters(), 3e-4, fused=True)
torch.manual_seed(1 + dist.get_rank())
for _ in range(8):
    batch = torch.randn(4, 768).cuda()
    (model(batch) - batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
torch.cuda.synchronize()
dist.destroy_process_group()
