"""Record pickles of a release's objects, which name the modules that its classes were in.

PYTHONPATH=RELEASE/python python tests/compatibility/record_pickles.py OUTPUT.pickle
"""

import pickle
import sys
from pathlib import Path

import gradwire
import gradwire.torch
import numpy as np
import torch
import torch.distributed as dist


def train(model, optimizer):
    optimizer.zero_grad()
    model(torch.linspace(-1, 1, 8)).square().sum().backward()
    optimizer.step()


def objects():
    values = np.linspace(-1, 1, 4096, dtype=np.float32)
    torch.manual_seed(0)
    ddp = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    found = {
        "info": gradwire.info(gradwire.compress(values)),
        "report": gradwire.compress_lossy(values, "topk")[1],
        "rule": gradwire.torch.Rule("*.weight", spec="lossless"),
        "stats": gradwire.torch.attach(ddp, "lossless").stats(),
    }
    if hasattr(gradwire.torch, "mask_blocks"):  # Both came with 0.2.0.
        model = torch.nn.Sequential(torch.nn.Linear(8, 8))
        gradwire.torch.mask_blocks(model, blocks=2)
        found["blocks"] = gradwire.torch.export_blocks(model), model(torch.ones(8)).tolist()
        model = torch.nn.Linear(8, 8)
        optimizer = gradwire.torch.ShardedOptimizer(torch.optim.Adam, model.parameters())
        train(model, optimizer)
        saved = pickle.dumps((model, optimizer))
        train(model, optimizer)
        found["optimizer"] = saved, model.weight.tolist()
    if hasattr(gradwire, "fit_gennorm"):  # It came with 0.15.0.
        fit = gradwire.fit_gennorm(values)
        found["fit"] = fit, (fit.beta, fit.alpha, fit.zero_fraction)
    return found


if __name__ == "__main__":
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    Path(sys.argv[1]).write_bytes(pickle.dumps(objects()))
