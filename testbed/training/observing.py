"""Lets a benchmark see each collective of a job by itself, without overlap."""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

#: It encloses a collective, and is given its kind.
Observer = Callable[[str], contextlib.AbstractContextManager[None]]
_KINDS = {
    "allreduce_": "all_reduce",
    "allgather_": "all_gather",
    "_allgather_base_": "all_gather",
    "reduce_scatter_": "reduce_scatter",
    "_reduce_scatter_base_": "reduce_scatter",
    "allgather_into_tensor_coalesced_": "all_gather",
    "reduce_scatter_tensor_coalesced_": "reduce_scatter",
    "broadcast_": "broadcast",
    "reduce_": "reduce",
}


@contextlib.contextmanager
def observing(observer: Observer) -> Iterator[None]:
    """Observe the collectives among all ranks. The device is idle at the start and end of each."""
    if hasattr(dist.group.WORLD, "observer"):  # The CPU backend bypasses PyTorch's dispatcher.
        dist.group.WORLD.observer = observer
        yield
        return

    def run(name: str, keys: Any, *arguments: Any) -> Any:
        below = keys.remove(torch.DispatchKey.BackendSelect)
        start = partial(getattr(torch.ops.c10d, name).default.redispatch, below, *arguments)
        group = next(each for each in arguments if isinstance(each, torch.ScriptObject))
        if dist.ProcessGroup.unbox(group).size() < dist.get_world_size():
            return start()
        torch.cuda.synchronize()
        with observer(_KINDS[name]):
            result = start()
            torch.cuda.synchronize()
        return result

    with torch.library._scoped_library("c10d", "IMPL") as library:
        for name in _KINDS:
            library.impl(name, partial(run, name), "BackendSelect", with_keyset=True)
        yield
