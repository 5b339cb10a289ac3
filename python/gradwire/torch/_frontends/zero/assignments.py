"""Notices gradients that a loop assigns, as to master weights, for which PyTorch has no hook."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import torch

_watchers: dict[int, Callable[[torch.Tensor], None]] = {}  # by the id of a parameter


def watch(parameter: Any, on_gradient: Callable[[torch.Tensor], None]) -> Callable[[], None]:
    """Report its ``.grad`` whenever that is assigned or read; what is returned ends this.

    Its class is a subclass meanwhile, so release it once a backward pass has reached it.
    """
    plain: Any = type(parameter)
    if plain in (torch.Tensor, torch.nn.Parameter):
        parameter.__class__ = _watched(plain)
    _watchers[id(parameter)] = on_gradient

    def end() -> None:
        if _watchers.get(id(parameter)) is on_gradient:  # and not a later optimizer's
            release(parameter)

    return end


def release(parameter: Any) -> None:
    _watchers.pop(id(parameter), None)
    if plain := vars(type(parameter)).get("_unwatched"):
        parameter.__class__ = plain


@functools.cache
def _watched(plain: Any) -> type:
    def read(self: Any) -> Any:
        gradient = plain.grad.__get__(self)
        if torch.compiler.is_compiling():  # Its guards would fail after the first backward pass.
            release(self)
        elif gradient is not None and (on_gradient := _watchers.get(id(self))):
            on_gradient(gradient)
        return gradient

    def assign(self: Any, gradient: Any) -> None:
        plain.grad.__set__(self, gradient)
        read(self)

    def as_plain(self: Any, name: str, *arguments: Any) -> Any:
        watched, self.__class__ = type(self), plain
        try:
            return getattr(self, name)(*arguments)
        finally:
            self.__class__ = watched

    copies = ("__deepcopy__", "__reduce_ex__", "__repr__")
    members = {
        "_unwatched": plain,
        "grad": property(read, assign, plain.grad.__delete__),
        "__torch_function__": torch.nn.Parameter.__torch_function__,  # Results are plain.
        "__new__": lambda _, *arguments, **options: plain(*arguments, **options),
        **{name: functools.partialmethod(as_plain, name) for name in copies},
    }
    return type(plain.__name__, (plain,), members)
