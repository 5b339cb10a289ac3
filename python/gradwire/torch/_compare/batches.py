"""Gives each run the same batches, as copies that its loss may change."""

from __future__ import annotations

import contextlib
import copy
import zlib
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader

from gradwire.errors import ArgumentError
from gradwire.torch._compare.snapshot import SavedTensor, Snapshot, is_opaque, reachable


class Batches:
    def __init__(self, data: Any) -> None:
        if isinstance(data, Iterator) or not (isinstance(data, Iterable) or callable(data)):
            raise ArgumentError(
                "data must be batches that every run can read again, such as a list or a "
                f"DataLoader, or a function that returns them; got a {type(data).__name__}"
            )
        if isinstance(data, DataLoader):
            data = copy.copy(data)
            data._iterator = None  # Persistent workers would carry their random state into a run.
        self._data = data
        self._original = Snapshot.of(data, has_values=False)  # A data set may fill the memory.
        self.checksum = 0  #: of the tensors that the last run has read

    @contextlib.contextmanager
    def reading(self) -> Iterator[Iterator[Any]]:
        """Yield the batches without end, and rewind samplers and their generators afterwards."""
        self.checksum = 0
        try:
            yield map(self._copy, self._endless())
        finally:
            self._original.restore()

    def _endless(self) -> Iterator[Any]:
        while True:
            is_empty = True
            for batch in self._data if isinstance(self._data, Iterable) else self._data():
                is_empty = False
                yield batch
            if is_empty:
                raise ArgumentError("data has no batches, or cannot be read a second time")

    def _copy(self, batch: Any) -> Any:
        """By itself, ``deepcopy`` would copy the whole tensor of which a batch is a slice."""
        copies: dict[int, Any] = {}
        records: list[Any] = []
        for part, kind in reachable(batch):
            if isinstance(part, torch.Tensor) and not part.requires_grad:
                copies[id(part)] = part.clone()
                if kind is SavedTensor and not part.is_quantized:
                    values = copies[id(part)].cpu().contiguous().as_strided([part.numel()], [1])
                    self.checksum = zlib.crc32(values.view(torch.uint8).numpy().data, self.checksum)
            elif isinstance(part, torch.Tensor | torch.nn.Module) or is_opaque(part):
                copies[id(part)] = part
            elif _is_record(part):
                copies[id(part)] = part.__new__(type(part))
                records.append(part)
        for part in records:
            new = copies[id(part)]
            if type(part).__dictoffset__ and vars(part) is part:
                object.__setattr__(new, "__dict__", new)
            elif type(part).__dictoffset__:
                vars(new).update(copy.deepcopy({**vars(part)}, copies))
            if isinstance(part, dict):
                new.update(copy.deepcopy({**part}, copies))
        return copy.deepcopy(batch, copies)


def _is_record(part: Any) -> bool:
    """Tell whether it shows items as attributes, which ``deepcopy`` may trip over or lose."""
    kind: Any = type(part)
    if isinstance(part, dict):
        return hasattr(kind, "__getattr__") or bool(kind.__dictoffset__ and vars(part) is part)
    has_own_way = any(
        getattr(kind, name, ()) for name in ("__deepcopy__", "__setstate__", "__slots__")
    )
    return hasattr(kind, "__getattr__") and kind.__new__ is object.__new__ and not has_own_way
