"""Tensors of bytes that torch.distributed.checkpoint (DCP) saves and loads without a copy.

DCP would read a tensor into new memory and copy it into one of the same size, which the caller has
to provide. These take over what DCP has read, whatever its size, through the methods that DCP looks
for on sharded tensors. To everything else they are plain tensors, and are pickled as such. Only the
copies that ``async_save`` makes keep their class.
"""

from __future__ import annotations

import copy
from functools import partial
from multiprocessing.reduction import ForkingPickler
from typing import Any

import torch

from gradwire.torch import _compat

_ANY_LENGTH = 2**62


def for_dcp(data: torch.Tensor, *, is_repeated: bool = False) -> torch.Tensor:
    """is_repeated: another entry has the same bytes, so DCP saves this one as empty."""
    tensor: _Bytes = no_bytes().as_subclass(_RepeatedBytes if is_repeated else _Bytes)
    tensor.adopt(data)  # A view would keep ``data`` alive.
    return tensor


def no_bytes() -> torch.Tensor:
    return torch.empty(0, dtype=torch.uint8, device="cpu")


class _Bytes(torch.Tensor):  # type: ignore[misc]
    __torch_function__ = _compat.PLAIN_TORCH_FUNCTION
    is_repeated = False
    _is_loading = False

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._plain().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> torch.Tensor:
        return for_dcp(copy.deepcopy(self._plain(), memo), is_repeated=self.is_repeated)

    def adopt(self, data: Any) -> None:
        """Use the memory of the tensor ``data``, without a copy, and release the present one."""
        self.set_(data)

    def size(self, dim: int | None = None) -> Any:
        return _AnySize(self.shape) if dim is None else self.shape[dim]

    def __create_write_items__(self, key: str, _: object) -> list[Any]:
        self._is_loading = False
        return _compat.dcp_write_items(key, self._saved())

    def __create_chunk_list__(self) -> list[Any]:
        """DCP is about to load this tensor, so its bytes are freed."""
        self._is_loading = True
        self.adopt(no_bytes())
        return [_compat.dcp_chunk(_ANY_LENGTH)]

    def __get_tensor_shard__(self, _: object) -> Any:
        return _Space(self) if self._is_loading else self._saved()

    def _saved(self) -> torch.Tensor:
        return no_bytes() if self.is_repeated else self._plain()

    def _plain(self) -> torch.Tensor:
        return self.as_subclass(torch.Tensor)


class _RepeatedBytes(_Bytes):
    """``async_save`` writes a copy of the state, in which these bytes must stay marked."""

    is_repeated = True

    @classmethod
    def __torch_function__(
        cls, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = _compat.PLAIN_TORCH_FUNCTION(function, types, args, kwargs or {})
        # DCP's default stager gives a new scalar the copied storage, and a storage writer that
        # stages by itself copies into a tensor of its own.
        is_staged = (function is torch.Tensor.new_empty and result.dim() == 0) or (
            function is torch.Tensor.copy_ and result.is_cpu and result.dtype == torch.uint8
        )
        if is_staged and type(result) is torch.Tensor:
            result.__class__ = cls
        return result

    def reduce_for_process(self) -> tuple[Any, ...]:
        return partial(for_dcp, is_repeated=True), (self._plain(),)


# ``async_save`` can also hand its copy to another process.
ForkingPickler.register(_RepeatedBytes, _RepeatedBytes.reduce_for_process)


class _AnySize(list[int]):
    """It passes DCP's test for another size than the saved one."""

    def __eq__(self, other: Any) -> bool:
        return isinstance(other, list | tuple) and tuple(self) == tuple(other)

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = None


class _Space:
    """It stands for a tensor of any length, which DCP narrows to the saved one."""

    def __init__(self, owner: _Bytes) -> None:
        self._owner = owner

    def size(self, _: int) -> int:
        return _ANY_LENGTH

    def narrow(self, _dim: int, _start: int, length: int) -> _Target:
        # This takes no memory unless a storage reader writes to it in another way than by `copy_`.
        self._owner.adopt(torch.empty(length, dtype=torch.uint8, device="cpu"))
        target: _Target = self._owner.as_subclass(_Target)
        target.owner = self._owner
        return target


class _Target(torch.Tensor):  # type: ignore[misc]
    __torch_function__ = _compat.PLAIN_TORCH_FUNCTION
    owner: _Bytes

    def detach(self) -> _Target:
        return self

    def copy_(self, source: torch.Tensor, non_blocking: bool = False) -> _Target:
        # A storage reader that reuses a buffer passes views of it, which must be copied.
        is_whole = source.is_cpu and source.untyped_storage().nbytes() == source.nbytes
        if is_whole:
            self.owner.adopt(source)
        else:
            self.owner.copy_(source)
        return self
