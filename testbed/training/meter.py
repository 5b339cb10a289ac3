"""What a rank measures while it trains."""

import contextlib
import ctypes
import gc
import hashlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist

from testbed.training.results import Result


class Meter:
    """Barriers on Gloo enclose each collective, so that its time includes no rank's computation."""

    def __init__(self) -> None:
        self.result = Result()
        self._gloo = dist.new_group(backend="gloo")
        self._seconds, self._sent = 0.0, sent_bytes()

    @contextlib.contextmanager
    def collective(self, _kind: str) -> Iterator[None]:
        self._gloo.barrier().wait()
        began = time.perf_counter()
        yield
        self._gloo.barrier().wait()
        self._seconds += time.perf_counter() - began

    def end_step(self, loss: float | None) -> None:
        if torch.cuda.is_initialized():
            torch.cuda.synchronize()
        self._gloo.barrier().wait()
        sent = sent_bytes()
        self.result.losses.append(loss)
        self.result.seconds.append(self._seconds)
        self.result.sent_bytes.append(sent - self._sent)
        self._seconds, self._sent = 0.0, sent

    def end_job(self, model: torch.nn.Module) -> Result:
        digest = hashlib.sha256()
        for parameter in model.parameters():
            shard = getattr(parameter, "ds_tensor", parameter)  # ZeRO-3 keeps its shard there.
            shard = shard.to_local() if hasattr(shard, "to_local") else shard
            digest.update(_bytes_of(shard).numpy())
        self.result.weights_digest = digest.hexdigest()
        gc.collect()
        torch.cuda.empty_cache()  # The stand-in's device memory is the host's.
        ctypes.CDLL(None).malloc_trim(0)
        status = Path("/proc/self/status").read_text()
        self.result.resident_bytes = 1024 * int(status.partition("VmRSS:")[2].split()[0])
        return self.result


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.data.cpu().reshape(-1).view(torch.uint8)


def sent_bytes() -> int:
    devices = Path("/proc/self/net/dev").read_text()
    return int(devices.partition(os.environ["NCCL_SOCKET_IFNAME"] + ":")[2].split()[8])
