"""A hash of a tensor's bits, which its own device computes without making the host wait."""

from __future__ import annotations

import torch

from gradwire import _core
from gradwire.torch._compat import values_of
from gradwire.torch._layout import memory_order

_CHUNK = 2**22  # words; it bounds the keys and the products to 32 MiB each
_MIXER = 0x2545F4914F6CDD1D  # It sets chunks apart, and loses no change because it is odd.
_keys: dict[torch.device, torch.Tensor] = {}


def hash_of(tensor: torch.Tensor) -> int | torch.Tensor:
    """A device sums 32-bit words times random keys, modulo 2^64: it misses one change in 2^33."""
    words = bytes_of(tensor)
    if words.is_cpu:
        return _core.xxh3_64(words.numpy())
    if len(words) % 4 == words.storage_offset() % 4 == 0:
        words = words.view(torch.int32)
    keys, count = _keys.get(words.device), min(len(words), _CHUNK)
    if keys is None or len(keys) < count:  # More keys begin with the same ones.
        keys = torch.empty(count, dtype=torch.int64, device="cpu")
        keys.random_(generator=torch.Generator("cpu").manual_seed(0))
        keys = _keys[words.device] = keys.to(words.device)
    sums: list[torch.Tensor] = [(part * keys[: len(part)]).sum() for part in words.split(_CHUNK)]
    total, *others = sums
    for other in others:
        total = total * _MIXER + other
    return total


def bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    """In the order of the memory: a transposed view has the same, and only holes cause a copy."""
    values = values_of(tensor)
    values = values.permute(memory_order(values.stride())).contiguous()
    data: torch.Tensor = values.as_strided([values.numel()], [1]).view(torch.uint8)
    return data
