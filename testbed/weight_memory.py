"""Publish and update a synthetic model in separate processes, and read their peak memory."""

from __future__ import annotations

import multiprocessing
import re
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import gradwire
import numpy as np
from gradwire.dtypes import numpy_dtype, parse_dtype
from numpy.typing import NDArray

COLUMNS = 2048
LAYERS = 60
CHANGED_ROWS = 16  # one in so many

Model = dict[str, NDArray[Any]]


class Size(NamedTuple):
    megabytes: int
    largest: float  #: the embedding's share
    dtype: str


class Peak(NamedTuple):
    step: str
    multiple: float
    cpu_seconds: float


def status_bytes(field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def make_model(size: Size, seed: int) -> Model:
    """An embedding and equal layers, of rows that are drawn from a pool of normal ones."""
    dtype, rng = numpy_dtype(parse_dtype(size.dtype)), np.random.default_rng(seed)
    pool = rng.normal(0, 0.02, (256, COLUMNS)).astype(dtype)
    rows = size.megabytes * 10**6 // (COLUMNS * dtype.itemsize)
    counts = [int(rows * size.largest), *[int(rows * (1 - size.largest) / LAYERS)] * LAYERS]
    return {f"layer{k}": pool[rng.integers(len(pool), size=n)] for k, n in enumerate(counts)}


def measure(step: str, call: Callable[[], object], model: Model, before: int) -> Peak:
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    start = time.process_time()
    call()
    size = sum(x.nbytes for x in model.values())
    return Peak(step, (status_bytes("VmHWM") - before) / size, time.process_time() - start)


def publish(store: Any, size: Size) -> list[Peak]:
    before, model = status_bytes("VmRSS"), make_model(size, 0)
    peaks = []
    publisher = gradwire.WeightPublisher(store, anchor_every=2)
    for version, step in enumerate(["anchor", "delta", "anchor and delta", "after a restart"]):
        if step == "after a restart":
            publisher = gradwire.WeightPublisher(store, anchor_every=2)
        call = partial(publisher.publish, version, model)
        peaks.append(measure(f"publish, {step}", call, model, before))
        for x in model.values():
            x.view(f"u{x.itemsize}")[version::CHANGED_ROWS] += 1
    return peaks


def update(store: Any, size: Size) -> list[Peak]:
    before, model = status_bytes("VmRSS"), make_model(size, 1)
    subscriber = gradwire.WeightSubscriber(store)
    return [
        measure(f"update, {step}", partial(subscriber.update, model, version), model, before)
        for version, step in enumerate(["first", "delta"])
    ]


def peaks(store: Any, size: Size) -> list[Peak]:
    spawn = multiprocessing.get_context("spawn")
    found = []
    for side in (publish, update):
        with ProcessPoolExecutor(1, spawn) as process:
            found += process.submit(side, store, size).result()
    return found
