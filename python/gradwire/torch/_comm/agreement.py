"""Whether all ranks say the same, and where they first differ.

In: lines of text of each rank. Out: None, or the first difference, the same on all ranks.
Assumes: all ranks compare at the same place; lines are short and not secret.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from itertools import zip_longest
from typing import Any, NamedTuple

import torch

from gradwire.errors import ArgumentError

_MAX_TEXT = 2**20  # bytes of lines that are shown to the others when something differs
_NOTHING = "nothing more"


class DisagreementError(ArgumentError):
    """All ranks have seen that they do not have the same."""


class Difference(NamedTuple):
    """The first rank that differs from its group's first, and the first line in which it does."""

    first: int
    rank: int
    first_has: str
    rank_has: str

    def __str__(self) -> str:
        return f"rank {self.first} has {self.first_has}; rank {self.rank} has {self.rank_has}"


def first_difference(
    all_gather: Callable[[Any], Any], lines: Sequence[str], job_ranks: Sequence[int]
) -> Difference | None:
    """Compare lines over the ranks of a group: one small all-gather where all are alike."""

    def gather(own: bytes) -> list[bytes]:
        """What each rank gives; as many bytes on all of them."""
        slots = all_gather(torch.frombuffer(bytearray(own), dtype=torch.uint8))
        return [slot.numpy().tobytes() for slot in slots]

    text = "\n".join(lines).encode()
    digests = gather(hashlib.sha256(text).digest())
    rank = next((r for r, digest in enumerate(digests) if digest != digests[0]), None)
    if rank is None:
        return None
    texts = _gather_texts(gather, text[:_MAX_TEXT])
    pairs = zip_longest(texts[0].split("\n"), texts[rank].split("\n"), fillvalue=_NOTHING)
    ranks = job_ranks[0], job_ranks[rank]
    for ours, theirs in pairs:
        if ours != theirs:
            return Difference(*ranks, ours, theirs)
    return Difference(*ranks, "other lines", "different ones after the first MiB")  # both were cut


def _gather_texts(gather: Callable[[bytes], list[bytes]], text: bytes) -> list[str]:
    sizes = [int.from_bytes(size, "little") for size in gather(len(text).to_bytes(8, "little"))]
    padded = gather(text.ljust(max(sizes), b"\0"))
    return [said[:size].decode(errors="replace") for said, size in zip(padded, sizes, strict=True)]
