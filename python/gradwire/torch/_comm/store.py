"""Waiting for other ranks in a store by polling, since a blocked request holds up all others."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from gradwire.torch._comm.threads import is_exiting


def post(store: dist.Store, key: str, text: str) -> None:
    store.set(key, text)
    store.add(f"{key}/is_set", 1)


def peek(store: dist.Store, key: str) -> str | None:
    return str(store.get(key).decode()) if store.add(f"{key}/is_set", 0) else None


def polls(seconds: float) -> Iterator[None]:
    """Yield at growing intervals, until ``seconds`` have passed or the interpreter exits."""
    began = time.monotonic()
    while True:
        elapsed = time.monotonic() - began
        yield
        if elapsed > seconds or is_exiting():
            return
        time.sleep(min(0.002 + elapsed / 10, 0.25))


def await_all(store: dist.Store, stage: str, world: int, timeout: timedelta) -> None:
    if store.add(stage, 1) == world:
        return
    for _ in polls(timeout.total_seconds()):
        if store.add(stage, 0) == world:
            return
        if (failure := peek(store, "failure")) is not None:
            raise RuntimeError(failure)
    raise RuntimeError(f"not all ranks were {stage} within {timeout.total_seconds():g} s")


def gather(
    store: dist.Store, stage: str, rank: int, world: int, value: object, timeout: timedelta
) -> list[Any]:
    """Return the values of all ranks, which travel as JSON."""
    store.set(f"{stage}/{rank}", json.dumps(value))
    await_all(store, stage, world, timeout)
    return [json.loads(text) for text in store.multi_get([f"{stage}/{r}" for r in range(world)])]
