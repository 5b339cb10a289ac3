"""The collectives of a training step, and their data."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import ml_dtypes
import numpy as np

from bench.nccl import inputs

JOBS = {"ddp": "DDP in bf16", "autocast": "DDP, autocast", "fsdp": "FSDP", "lora": "FSDP, LoRA"}
DEFAULT_JOBS = list(JOBS)
JOBS["sums"] = "DDP, autocast, 24 ranks' sums"
LAYERS = 2
#: These are the standard deviations of the weights and of their change in a step.
WEIGHT_SCALE, UPDATE_SCALE = 0.02, 1e-5
#: A layer has this many times the parameters of its LoRA adapter.
ADAPTER_RATIO = 128
_CAPTURED_ELEMENTS = 24_000_000
#: A shift by a prime keeps the gradients' statistics, and no message recurs.
_SHIFT = 67

Buffers = dict[str, np.ndarray]


@dataclass(frozen=True)
class Traffic:
    job: str
    layer_bytes: int
    #: Without a file, gradients are captured from a pretrained model.
    gradients: Path | None = None

    def result_sizes(self, ranks: int) -> dict[str, int]:
        """Return the bytes of each buffer that the collectives write."""
        sizes = {f"whole{layer}": self.layer_bytes for layer in range(LAYERS)}
        return sizes | {f"shard{layer}": self._gradient_bytes // ranks for layer in range(LAYERS)}

    def commands(self) -> list[str]:
        layers = range(LAYERS)
        if self._is_sharded:
            gathers = [f"all_gather weights{layer} whole{layer} bf16" for layer in layers]
            calls = list(gathers)
            for layer in reversed(layers):
                calls += [gathers[layer], f"reduce_scatter gradient{layer} shard{layer} bf16"]
        else:
            kind = inputs.DATA[self._data].nccl_type
            calls = [f"all_reduce gradient{layer} whole{layer} {kind}" for layer in layers]
        return [f"collective world {call} 0" for call in calls]

    def steps(self, ranks: int) -> Iterator[list[Buffers]]:
        """Yield the buffers of each rank that are new in a step."""
        captures = self._captures()
        random = np.random.default_rng(0)
        shape = (LAYERS, ranks, self.layer_bytes // 2 // ranks if self._is_sharded else 0)
        weights = WEIGHT_SCALE * random.standard_normal(shape, np.float32)
        update = UPDATE_SCALE * random.standard_normal(shape, np.float32)
        for step in count():
            buffers: list[Buffers] = [{} for _ in range(ranks)]
            for rank, own in enumerate(buffers):
                shifted = np.roll(captures[rank % 2], _SHIFT * (step * ranks + rank))
                for layer, gradient in enumerate(np.split(shifted, LAYERS)):
                    own[f"gradient{layer}"] = gradient
                    if self.job == "fsdp" or (self.job == "lora" and step == 0):
                        own[f"weights{layer}"] = weights[layer, rank].astype(ml_dtypes.bfloat16)
            yield buffers
            weights += update

    @property
    def _is_sharded(self) -> bool:
        return self.job in ("fsdp", "lora")

    @property
    def _data(self) -> str:
        return self.job if self.job in ("autocast", "sums") else "bf16"

    @property
    def _gradient_bytes(self) -> int:
        return self.layer_bytes // (ADAPTER_RATIO if self.job == "lora" else 1)

    def _captures(self) -> list[np.ndarray]:
        """Return the last gradients of two batches. A sparse embedding usually comes first."""
        size = LAYERS * self._gradient_bytes
        paths = inputs.prepare(self._data, 2, _CAPTURED_ELEMENTS, self.gradients)
        offset = paths[0].stat().st_size - size
        if offset < 0:
            raise ValueError(f"the layers need {size} bytes of gradients; {-offset} are missing")
        word = np.uint16 if self._data == "bf16" else np.uint32
        return [np.fromfile(path, word, offset=offset) for path in paths]
