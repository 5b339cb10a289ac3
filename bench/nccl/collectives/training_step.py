"""The collectives of a training step, with captured gradients and synthetic weights."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import ml_dtypes
import numpy as np

from bench.nccl import inputs
from bench.nccl.collectives.cluster import Cluster
from bench.nccl.collectives.traffic import Buffers

JOBS = {
    "ddp": "DDP in bf16",
    "autocast": "DDP, autocast",
    "sums": "DDP, autocast, 24 ranks' sums",
    "fsdp": "FSDP",
    "lora": "FSDP, LoRA",
}
LAYERS = 2
#: The history sends the first deltas in the third step.
WARM_UP = 3
#: These are the standard deviations of the weights and of their change in a step.
WEIGHT_SCALE, UPDATE_SCALE = 0.02, 1e-5
#: A layer has this many times the parameters of its LoRA adapter.
ADAPTER_RATIO = 128
#: A shift by a prime keeps the gradients' statistics, and no message recurs.
_SHIFT = 67


@dataclass(frozen=True)
class TrainingStep:
    job: str
    layer_bytes: int
    #: Without a file, gradients are captured from a pretrained model.
    gradients: Path | None = None

    @property
    def outputs(self) -> list[str]:
        return [f"{kind}{layer}" for kind in ("whole", "shard") for layer in range(LAYERS)]

    def inputs(self, ranks: int) -> Iterator[list[Buffers]]:
        captures = self._captures(ranks)
        random = np.random.default_rng(0)
        shape = (LAYERS, ranks, self.layer_bytes // 2 // ranks if self._is_sharded else 0)
        weights = WEIGHT_SCALE * random.standard_normal(shape, np.float32)
        update = UPDATE_SCALE * random.standard_normal(shape, np.float32)
        sizes = LAYERS * [self.layer_bytes] + LAYERS * [self._gradient_bytes // ranks]
        empty = {name: np.zeros(n, np.uint8) for name, n in zip(self.outputs, sizes, strict=True)}
        for step in count():
            buffers: list[Buffers] = [dict(empty) if step == 0 else {} for _ in range(ranks)]
            for rank, own in enumerate(buffers):
                shifted = np.roll(captures[rank], _SHIFT * (step * ranks + rank))
                for layer, gradient in enumerate(np.split(shifted, LAYERS)):
                    own[f"gradient{layer}"] = gradient
                    if self.job == "fsdp" or (self.job == "lora" and step == 0):
                        own[f"weights{layer}"] = weights[layer, rank].astype(ml_dtypes.bfloat16)
            yield buffers
            weights += update

    def run(self, cluster: Cluster) -> float:
        layers = range(LAYERS)
        if self._is_sharded:
            gathers = [f"all_gather weights{layer} whole{layer} bf16" for layer in layers]
            calls = list(gathers)
            for layer in reversed(layers):
                calls += [gathers[layer], f"reduce_scatter gradient{layer} shard{layer} bf16"]
        else:
            kind = inputs.DATA[self._data].nccl_type
            calls = [f"all_reduce gradient{layer} whole{layer} {kind}" for layer in layers]
        began = time.monotonic()
        cluster.run([f"collective world {call} 0" for call in calls])
        return (time.monotonic() - began) / cluster.hardware.factor

    @property
    def _is_sharded(self) -> bool:
        return self.job in ("fsdp", "lora")

    @property
    def _data(self) -> str:
        return self.job if self.job in ("autocast", "sums") else "bf16"

    @property
    def _gradient_bytes(self) -> int:
        return self.layer_bytes // (ADAPTER_RATIO if self.job == "lora" else 1)

    def _captures(self, ranks: int) -> list[np.ndarray]:
        """Return the last gradients of each rank. A sparse embedding usually comes first."""
        size = LAYERS * self._gradient_bytes
        paths = inputs.prepare(self._data, ranks, inputs.ELEMENTS, self.gradients)
        offset = paths[0].stat().st_size - size
        if offset < 0:
            raise ValueError(f"the layers need {size} bytes of gradients; {-offset} are missing")
        word = np.uint16 if self._data == "bf16" else np.uint32
        return [np.fromfile(path, word, offset=offset) for path in paths]
