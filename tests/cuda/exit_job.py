"""The first rank of each host exits without any clean-up, while the second one's GPU is behind."""

import os

import gradwire.torch
import torch
import torch.distributed as dist

from testbed.cuda import controls

torch.cuda.set_device(place := int(os.environ["LOCAL_RANK"]))
os.environ["GRADWIRE_NODE"] = os.environ["GROUP_RANK"]
dist.init_process_group("nccl")
layer = torch.nn.Linear(512, 512, bias=False, device="cuda")
model = torch.nn.parallel.DistributedDataParallel(layer)
gradwire.torch.attach(model, "lossless(level=0)")
for step in range(4):
    model.zero_grad()
    loss = model(torch.full((1, 512), step + float(dist.get_rank()), device="cuda")).sum()
    controls.set_delays(0.3 * place * (step == 3))
    loss.backward()
if place:
    print(f"gradients: {layer.weight.grad.cpu().unique().tolist()}")
