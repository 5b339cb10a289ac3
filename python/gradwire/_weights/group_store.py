"""Versions sent over a torch.distributed process group instead of kept in a folder.

In: on one rank what a publisher writes. Out: on all ranks the same files, in memory. Assumes: each
``publish`` of the sender meets one ``update`` of every other rank, as for any collective.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
from typing import Any

import numpy as np

from gradwire import _core
from gradwire._tensors.arrays import Bytes
from gradwire._weights.store import Store
from gradwire.errors import ArgumentError, FileError, TransportError

_FILES, _FAILURE = 0, 1
_MOST_FAILURE_BYTES = 2000
_PIECE_BYTES = 16 << 20


class ProcessGroupStore(Store):
    """A store whose versions are broadcast: publishing sends, updating receives.

    group: a ``torch.distributed`` process group; None: the default one. src: the global rank that
    publishes. device: where broadcasts are staged; by default the CPU if the group has a CPU
    backend, else the current device of its backend, such as CUDA for NCCL. A version passes
    through one buffer of 16 MiB there, which is allocated now.
    Each rank keeps the files from the newest anchor on, so tensors that somebody modified, and
    updates that failed, are repaired by the next one. A ``publish`` that fails raises
    TransportError on the other ranks; an update that fails does on its rank only.
    """

    keep = 1

    def __init__(self, group: Any = None, src: int = 0, *, device: Any = None) -> None:
        import torch
        import torch.distributed as dist

        self._group, self._src = group, src
        ranks = dist.get_process_group_ranks(group or dist.group.WORLD)
        if src not in ranks:
            raise ArgumentError(f"src={src} is not in the group, which has ranks {ranks}")
        device = _device_of(group or dist.group.WORLD) if device is None else device
        # Running out of device memory in the middle of a version would leave the others waiting.
        with torch.inference_mode(False):  # it may be written outside that mode later
            self._piece = torch.empty(_PIECE_BYTES, dtype=torch.uint8, device=device)
        self._sends = dist.get_rank() == src
        self._files: dict[str, bytes] = {}
        self._written: dict[str, bytes] = {}
        self._removed: set[str] = set()

    def read(self, name: str) -> bytes:
        if name not in self._files:
            raise FileError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        return self._files[name]

    def _examine_file(self, name: str, may_read: bool) -> _core.FileStatus | None:
        return _core.FileStatus(len(self._files[name]), None) if name in self._files else None

    def write(self, name: str, data: bytes) -> None:
        self._files[name] = self._written[name] = data
        self._removed.discard(name)

    def remove(self, name: str) -> None:
        self._files.pop(name, None)
        self._written.pop(name, None)
        self._removed.add(name)

    def names(self) -> list[str]:
        return list(self._files)

    def writer_lock(self) -> contextlib.AbstractContextManager[bool]:
        self._check_sender()
        return contextlib.nullcontext(True)

    def receive(self) -> None:
        """On ranks that do not send: take the files of one ``publish``."""
        if self._sends:
            return
        status, size = (
            int(n) for n in self._broadcast(np.zeros(2, "<i8").view(np.uint8)).view("<i8")
        )
        payload = self._broadcast(np.empty(size, np.uint8)).tobytes()
        if status == _FAILURE:
            reason = payload.decode(errors="replace")
            raise TransportError(f"rank {self._src} could not publish: {reason}")
        length = int.from_bytes(payload[:8], "little")
        header = json.loads(payload[8 : 8 + length])
        at = 8 + length
        for name, size in header["files"]:
            self._files[name] = payload[at : at + size]
            at += size
        for name in header["removed"]:
            self._files.pop(name, None)

    def commit(self) -> None:
        """On the rank that sends: send what was written since the last time."""
        sizes = [(name, len(data)) for name, data in self._written.items()]
        header = json.dumps({"files": sizes, "removed": sorted(self._removed)}).encode()
        start = len(header).to_bytes(8, "little") + header
        self._send(_FILES, b"".join([start, *self._written.values()]))
        self._written.clear()
        self._removed.clear()

    def abort(self, reason: str) -> None:
        """On the rank that sends: tell the others that there is nothing to come."""
        self._send(_FAILURE, reason.encode(errors="replace")[:_MOST_FAILURE_BYTES])

    def _check_sender(self) -> None:
        if not self._sends:
            raise ArgumentError(f"only rank {self._src} can publish to this store")

    def _send(self, status: int, payload: bytes) -> None:
        self._check_sender()
        self._broadcast(np.array([status, len(payload)], "<i8").view(np.uint8))
        self._broadcast(np.frombuffer(payload, np.uint8))

    def _broadcast(self, data: Bytes) -> Bytes:
        import torch
        import torch.distributed as dist

        try:
            for start in range(0, data.size, _PIECE_BYTES):
                host = data[start : start + _PIECE_BYTES]
                piece = self._piece[: host.size]
                if self._sends:
                    piece.copy_(torch.from_numpy(host.copy()))  # PyTorch needs a writable array
                dist.broadcast(piece, self._src, group=self._group)
                if not self._sends:
                    torch.from_numpy(host).copy_(piece)
        except RuntimeError as error:
            raise TransportError(f"the broadcast of a version failed: {error}") from None
        return data


def _device_of(group: Any) -> Any:
    import torch.distributed as dist

    kinds = [pair.partition(":")[0] for pair in dist.get_backend_config(group).split(",")]
    return "cpu" if "cpu" in kinds else getattr(group, "bound_device_id", None) or kinds[0]
