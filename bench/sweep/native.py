"""Compile native.cc against a build of the library, and time its loops."""

from __future__ import annotations

import contextlib
import ctypes
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from ctypes import c_bool, c_char_p, c_double, c_size_t, c_void_p
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np
from gradwire.dtypes import parse_dtype

from bench.common.command import RoundTripError
from bench.sweep import timing
from bench.sweep.inputs import Array, Shape

Kind = Literal["contexts", "functions", "c", "lossy", "delta", "steps"]


class Times(NamedTuple):
    encode: float
    decode: float


class Step(NamedTuple):
    seconds: float
    sent_bytes: int


class _Task(ctypes.Structure):
    _fields_ = (
        *((name, c_char_p) for name in ("kind", "spec", "dtype")),
        ("dims", c_void_p),
        ("dim_count", c_size_t),
        ("data", c_void_p),
        ("reference", c_void_p),
        ("bytes", c_size_t),
        ("link_bytes_per_s", c_double),
    )


class Native:
    def __init__(self, checkout: Path, folder: Path) -> None:
        unit, path = folder / "native.o", folder / "native.so"
        compiler = ["ccache"] * bool(shutil.which("ccache")) + ["c++", "-std=c++20", "-O2", "-fPIC"]
        source = Path(__file__).with_suffix(".cc")
        subprocess.run([*compiler, f"-I{checkout}/include", "-c", source, "-o", unit], check=True)
        # Python's extension has its own copy of the library, which must not serve these calls.
        linker = ["c++", "-shared", "-pthread", "-Wl,-Bsymbolic"]
        library = checkout / "build/release/libgradwire.a"
        subprocess.run([*linker, unit, library, "-lzstd", "-o", path], check=True)
        self._library = ctypes.CDLL(str(path))
        for name in ("open", "encode", "decode"):
            getattr(self._library, f"sweep_{name}").restype = c_char_p
        self._library.sweep_coded_bytes.restype = c_size_t
        self._library.sweep_is_restored.restype = c_bool

    def codec(self, kind: Kind, spec: str, x: Array, reference: Array | None = None) -> Times:
        """For a delta, `spec` is empty or a lossy method. A lossless round trip is verified."""
        with self._job(kind, spec, x, x.shape, reference) as job:
            encode = timing.of_batches(partial(self._call, "encode", job))
            decode = timing.of_batches(partial(self._call, "decode", job))
            is_lossy = kind == "lossy" or (kind == "delta" and spec)
            if not is_lossy and not self._library.sweep_is_restored(job):
                raise RoundTripError(f"{kind} {spec}: other bytes came back")
        return Times(encode, decode)

    def step(self, spec: str, x: Array, shapes: Sequence[Shape], link: float = 0) -> Step:
        """Measure training steps after the first two. `x` has the gradients of all tensors."""
        dims = [dim for shape in shapes for dim in (*shape, 0)]
        with self._job("steps", spec, x, dims, link=link) as job:
            self._call("encode", job, 2)
            sent_bytes = self._library.sweep_coded_bytes(job)
            return Step(timing.of_batches(partial(self._call, "encode", job)), sent_bytes)

    @contextlib.contextmanager
    def _job(
        self,
        kind: Kind,
        spec: str,
        x: Array,
        dims: Sequence[int],
        reference: Array | None = None,
        link: float = 0,
    ) -> Iterator[c_void_p]:
        names = (name.encode() for name in (kind, spec, parse_dtype(x.dtype)))
        shape, job = np.array(dims, np.uint64), c_void_p()
        data = x.ctypes.data, None if reference is None else reference.ctypes.data
        task = _Task(*names, shape.ctypes.data, shape.size, *data, x.nbytes, link)
        self._call("open", ctypes.byref(task), ctypes.byref(job))
        try:
            yield job
        finally:
            self._library.sweep_close(job)

    def _call(self, name: str, *arguments: object) -> None:
        if message := getattr(self._library, f"sweep_{name}")(*arguments):
            raise RuntimeError(message.decode())
