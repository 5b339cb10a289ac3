"""An accelerator for tests: a strict simulation, or real devices under ``make test-gpu``.

A scenario is a function ``(rank, world, device, *arguments)`` that ``run`` calls on every rank,
with a default group that is bound to the device and refuses CPU tensors, as NCCL's does. It fails
if the simulation saw a race or a context on another device. No simulated rank uses device 0.

The simulation has no sparse tensors, no graph capture and no memory statistics of PyTorch's.
"""

import faulthandler
import os
import re
from datetime import timedelta

import pytest
import ranks
import torch
import torch.distributed as dist

from testbed.accelerator import build, simulation

#: The type of the real devices to use, such as "cuda"; empty for the simulation.
REAL = os.environ.get("GRADWIRE_TEST_DEVICE", "")

#: A default group that takes CPU tensors too.
WITH_GLOO = "cpu:gloo,{device}:{backend}"

simulated_only = pytest.mark.skipif(bool(REAL), reason="reads what the simulation observes")


def run(scenario, world, *arguments, backend=None):
    """Return each rank's result, or fail. ``backend`` may contain {device} and {backend}."""
    name = os.environ["PYTEST_CURRENT_TEST"]
    assert re.search("device|accelerator|gpu", name), "`make test-gpu` selects tests by these words"
    if REAL:
        _require_devices(world)
    else:
        build.library()
    place = scenario.__code__.co_filename, scenario.__name__
    results = ranks.run_ranks(_run_rank, world, place, backend, arguments)
    # The rank that has failed first is not always the lowest.
    failures = [(k, r) for k, r in enumerate(results) if isinstance(r, ranks.Failure)]
    assert not failures, "\n".join(f"rank {k}: {r.trace or r.message}" for k, r in failures)
    return results


def _require_devices(world):
    found = torch.accelerator.current_accelerator(check_available=True)
    if found is None or found.type != REAL:
        pytest.fail(f"PyTorch {torch.__version__} finds no {REAL} device", pytrace=False)
    if (count := torch.accelerator.device_count()) < world:
        pytest.skip(f"needs {world} devices, found {count}")


def _run_rank(rank, world, place, backend, arguments):
    faulthandler.enable()
    if REAL:
        device = torch.device(REAL, rank)
    else:
        index = 1 + rank % (simulation.install().device_count() - 1)
        device = torch.device(simulation.NAME, index)
    torch.accelerator.set_device_index(device.index)
    own = dist.get_default_backend_for_device(device)
    store = dist.PrefixStore("device", dist.distributed_c10d._get_default_store())
    gloo = dist.group.WORLD
    dist.barrier()
    dist.destroy_process_group()
    dist.init_process_group(
        (backend or own).format(device=device.type, backend=own),
        store=store,
        rank=rank,
        world_size=world,
        device_id=device,
        timeout=timedelta(seconds=ranks.GROUP_TIMEOUT_S),
    )
    del gloo  # only now have all ranks left its barrier
    path, name = place
    result = getattr(ranks._load(path), name)(rank, world, device, *arguments)
    faults = [] if REAL else simulation.take_faults()
    assert not faults, "\n".join(faults)
    return result
