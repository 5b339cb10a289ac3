"""Groups of 128 values as records: their codes, then a float32 step.

Only the forward transform depends on how a device orders a sum. Everything that a receiver
computes is exact or elementwise, so all receivers get the same bits on any hardware.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import torch

GROUP = 128
_RUN = 32  # values per Hadamard transform
_STEP_BYTES = 4
# The multipliers of SplitMix64, as signed numbers.
_MIXERS = (0x9E3779B97F4A7C15 - 2**64, 0xBF58476D1CE4E5B9 - 2**64, 0x94D049BB133111EB - 2**64)


def digest(*parts: object) -> int:
    """A number below 2^62 that is the same in every process."""
    return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:8], "little") >> 2


def record_bytes(bits: int) -> int:
    return GROUP * bits // 8 + _STEP_BYTES


class Quantizer:
    """Values have the shape (..., GROUP) and records (..., record_bytes), on one device."""

    def __init__(self, device: torch.device) -> None:
        hadamard = torch.ones(1, 1, dtype=torch.float32, device=device)
        while len(hadamard) < _RUN:
            hadamard = torch.cat([hadamard.repeat(1, 2), torch.cat([hadamard, -hadamard], 1)])
        self._inverse = hadamard
        self._forward = hadamard / _RUN  # which cannot overflow
        self._places = torch.arange(GROUP, dtype=torch.float32, device=device)

    def transform(self, values: torch.Tensor) -> torch.Tensor:
        return _times(values.float(), self._forward)

    def restore(self, sums: torch.Tensor) -> torch.Tensor:
        """Undo ``transform``."""
        return _times(sums, self._inverse)

    def encode(
        self, values: torch.Tensor, bits: int, counters: torch.Tensor, seed: Sequence[int]
    ) -> torch.Tensor:
        """Round stochastically. A non-finite value makes every record decode to NaN.

        counters: an int64 for each group, from which, with the seed, its noise follows.
        """
        top = 2 ** (bits - 1) - 1
        largest = torch.maximum(values.amax(-1, keepdim=True), -values.amin(-1, keepdim=True))
        steps = (largest / top).clamp_min_(torch.finfo(torch.float32).tiny)
        codes = self._noise(counters, seed).addcdiv_(values, steps).floor_().clamp_(-top, top)
        if bits == 4:
            low, high = codes.chunk(2, -1)
            codes = torch.add(low, high, alpha=16).add_(8)
        records = values.new_empty((*values.shape[:-1], record_bytes(bits)), dtype=torch.int8)
        records[..., :-_STEP_BYTES] = codes
        records[..., -_STEP_BYTES:] = (steps + 0 * steps.amax()).view(torch.int8)
        return records

    def add(self, records: torch.Tensor) -> torch.Tensor:
        """Decode and sum over the first dimension, in an order that depends on its length alone."""
        codes, steps = _unpack(records)
        parts = codes.mul_(steps)
        while (half := len(parts) // 2) > 0:
            parts[:half].add_(parts[-half:])
            parts = parts[:-half]
        return parts[0]

    def decode(self, records: torch.Tensor, factor: float) -> torch.Tensor:
        """Return the restored values times a factor. Transforming integer codes is exact."""
        codes, steps = _unpack(records)
        return self.restore(codes).mul_(steps * factor)

    def _noise(self, counters: torch.Tensor, seed: Sequence[int]) -> torch.Tensor:
        """(a + b i) mod 1 at place i, for random 16-bit fractions a and b of each group.

        These are uniform and uncorrelated, which is all that the mean and variance of the error
        depend on, and only one number in 128 is hashed. Every step is exact in float32.
        """
        mixed = counters ^ digest(*seed)
        for multiplier in _MIXERS:
            mixed = (mixed ^ ((mixed >> 31) & (2**33 - 1))) * multiplier
        a, b = (((mixed >> shift) & 0xFFFF).float().unsqueeze(-1) / 2**16 for shift in (48, 32))
        return torch.addcmul(a + 2**-17, b, self._places).frac_()


def _times(values: torch.Tensor, matrix: torch.Tensor) -> torch.Tensor:
    with torch.autocast(values.device.type, enabled=False):
        return torch.mm(values.reshape(-1, _RUN), matrix).view(values.shape)


def _unpack(records: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    codes = records[..., :-_STEP_BYTES]
    if codes.shape[-1] < GROUP:
        codes = torch.cat([(codes & 15) - 8, codes >> 4], -1)
    return codes.float(), records[..., -_STEP_BYTES:].contiguous().view(torch.float32)
