"""Follows a loop's calls on its gradients, and on all that it computes from them, until the step.

For that time their class is a subclass of ``Tensor``, which notes each call and changes none. A
write without such a call, as through NumPy or by a custom kernel, shows in a hash of the gradient.
"""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch

from gradwire.torch import _compat
from gradwire.torch._frontends.zero.terms import EDITED, Terms, derive
from gradwire.torch._lossy.hashes import hash_of

_UNSCALE = "amp_foreach_non_finite_check_and_unscale"
#: These give all ranks the same values in their first argument.
_COLLECTIVES = {
    "all_gather",
    "all_gather_into_tensor",
    "all_gather_single",
    "all_reduce",
    "broadcast",
}
_ALIASES = {"detach", "data", "values"}
_HARMLESS = {"detach", "requires_grad", "share_memory"}
_REFLECTED = {"radd", "rsub", "rmul", "rdiv", "rtruediv"}


class _Trace:
    """A tensor shares it with its views."""

    def __init__(self, tracer: Tracer, *, is_gradient: bool = False) -> None:
        self.tracer, self.is_gradient = tracer, is_gradient
        self.terms: Terms | None = None
        self.hash: Any = None  #: after the last call that wrote, unless no write can matter
        self.parts: dict[int, weakref.ref[Any]] = {}  #: the gradients in this flat buffer, by id
        self.opened_in: int | None = None  #: a backward pass, whose hooks may edit it

    def is_open(self) -> bool:
        return self.opened_in is not None and self.opened_in == _compat.backward_pass_id()

    def set(self, tensor: torch.Tensor, terms: Terms | None) -> None:
        is_sum = terms is not None and terms.weights and terms.is_edited is not True
        is_hashed = is_sum and tensor.is_floating_point() and vars(tensor)["_is_whole"]
        self.terms, self.hash = terms, _hash(tensor) if is_hashed else None


class Tracer:
    def __init__(self) -> None:
        self._tensors: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    @_compat.outside_compiler
    def begin(self, gradient: torch.Tensor, terms: Terms) -> None:
        """Trace a gradient, and the flat buffer that it may be a view of."""
        with _compat.without_torch_functions():
            self.follow(gradient, _Trace(self, is_gradient=True)).set(gradient, terms)
            base = _compat.view_base(gradient)
            if base is gradient or type(base) not in _PLAIN or base.requires_grad:
                return
            if (flat := _trace_of(base)) is None or not flat.parts:
                (flat := self.follow(base, _Trace(self))).set(base, EDITED)
            flat.parts[id(gradient)] = weakref.ref(gradient)

    def open(self, gradient: torch.Tensor, terms: Terms) -> None:
        """Trace it, but count edits as part of the running backward pass, as DDP would."""
        trace = self.follow(gradient, _Trace(self, is_gradient=True))
        trace.terms, trace.opened_in = terms, _compat.backward_pass_id()

    def follow(self, tensor: Any, trace: _Trace, *, is_whole: bool = True) -> _Trace:
        if type(tensor) is torch.Tensor:  # Of another subclass, only the hash tells.
            tensor.__class__ = _Traced
        vars(tensor).update(_trace=trace, _is_whole=is_whole)
        self._tensors[id(tensor)] = tensor
        return trace

    def end(self) -> None:
        for tensor in list(self._tensors.values()):
            if vars(tensor).pop("_trace", None):
                del tensor._is_whole
            if type(tensor) is _Traced:
                tensor.__class__ = torch.Tensor  # type: ignore[assignment, unused-ignore]
        self._tensors.clear()


def is_traced(value: Any) -> bool:
    return _trace_of(value) is not None


def extend(gradient: torch.Tensor, terms: Terms) -> None:
    """Count zeros as one more addend."""
    if (trace := _trace_of(gradient)) and trace.terms and trace.terms.weights:
        trace.terms = trace.terms.plus(terms)


def terms_of(value: Any) -> Terms | None:
    """Return None unless the value comes from this rank's gradients."""
    if (trace := _trace_of(value)) is None or (terms := trace.terms) is None:
        return None
    if trace.hash is None or not value._is_whole:
        return terms
    with _compat.without_torch_functions():
        return terms._replace(is_edited=terms.is_edited | (trace.hash != _hash(value)))


def _trace_of(value: Any) -> _Trace | None:
    trace = vars(value).get("_trace") if isinstance(value, torch.Tensor) else None
    return trace if trace is not None and trace.terms is not None else None


def _hash(tensor: torch.Tensor) -> Any:
    return hash_of(_compat.stored_values(tensor.detach()))


class _Traced(torch.Tensor):  # type: ignore[misc]
    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], _: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        with _compat.without_torch_functions():
            if torch.compiler.is_compiling() and not _is_in_place(function.__name__):
                return function(*args, **(kwargs or {}))  # Only a write is worth a graph break.
            return _call(function, args, kwargs or {})

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._plain().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return copy.deepcopy(self._plain(), memo)

    def __repr__(self) -> str:  # type: ignore[override, unused-ignore]
        return repr(self._plain())

    def __format__(self, format_spec: str) -> str:
        return format(self._plain(), format_spec)

    def _plain(self) -> torch.Tensor:
        with _compat.without_torch_functions():
            return self.detach()


_PLAIN = (torch.Tensor, _Traced)


@_compat.outside_compiler
def _call(function: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
    called = getattr(function, "__name__", "").partition(".")[0]
    if called in ("__get__", "__set__"):  # of a property
        if getattr(function.__self__, "__name__", "") not in ("data", "T", "mT"):
            return function(*args, **kwargs)
        called = "data" if called == "__get__" else "copy_"
    name = called.removeprefix("_foreach_").strip("_")
    is_write = _is_in_place(called) or kwargs.get("inplace")
    operands = [*args, *(kwargs[key] for key in ("input", "tensor", "other") if key in kwargs)]
    if name in _COLLECTIVES:  # A norm or a copy is no longer this rank's own.
        for trace in map(_trace_of, _flat(operands[:1])):
            if trace and not trace.is_gradient:
                trace.terms = None
        return function(*args, **kwargs)
    if name in _REFLECTED:
        name, operands = name[1:], operands[::-1]
    elif name == "setitem":
        if (trace := _trace_of(args[2])) and trace is _trace_of(args[0]) and _is_at(*args):
            return function(*args, **kwargs)  # It ends ``gradient[index] *= factor``.
        name, is_write, operands = "copy", True, [_selected(*args[:2]), args[2]]
    elif name == _UNSCALE:
        name, operands = "mul", [args[0], args[2]]
    is_list = called.startswith(("_foreach_", "_amp_foreach_"))
    rows = _rows(operands) if is_list else [operands]
    if torch.is_tensor(out := kwargs.get("out")):
        writes = _writes(name, out, operands, kwargs)
    elif is_write and name not in _HARMLESS:
        writes = [one for row in rows for one in _writes(name, row[0], row, kwargs)]
    else:
        result = function(*args, **kwargs)
        for row, each in zip(rows, result if is_list else [result], strict=True):
            for tensor in _flat([each]):
                _follow_result(name, row, kwargs, tensor)
        return result
    result = function(*args, **kwargs)
    for tensor, trace, terms in writes:
        if trace is not _trace_of(tensor):
            trace.tracer.follow(tensor, trace)
        trace.set(tensor, terms)
    return result


def _is_in_place(name: str) -> bool:
    return name.endswith("_") and not name.endswith("__")


def _is_at(tensor: Any, index: Any, value: Any) -> bool:
    return bool(tensor[index].is_set_to(value))


def _selected(tensor: Any, index: Any) -> Any:
    """Stands for ``tensor[index]`` as the target of a write."""
    is_all = index is ... or (type(index) is slice and index == slice(None))
    if is_all or (trace := _trace_of(tensor)) is None:
        return tensor
    trace.tracer.follow(part := tensor.detach(), trace, is_whole=False)
    return part


def _writes(
    name: str, target: Any, operands: list[Any], options: dict[str, Any]
) -> list[tuple[Any, _Trace, Terms | None]]:
    """Return the traces that a write changes, with their new terms. Call it before the write."""
    source = _source([target, *operands, *options.values()])
    if source is None or type(target) not in _PLAIN:
        return []
    if (trace := _trace_of(target)) is None:  # as the loop's own sum of gradients
        operands = [0 if one is target and name == "add" else one for one in operands]
        terms = None if target.requires_grad else derive(name, operands, options, terms_of)
        return [(target, _Trace(source.tracer), terms)] if terms else []
    if trace.is_open():
        return []
    if trace.parts:
        parts = [part for one in trace.parts.values() if (part := one()) is not None]
        rows = [(part, [part if one is target else one for one in operands]) for part in parts]
        return [one for part, row in rows for one in _writes(name, part, row, options)]
    if not target._is_whole and name in ("mul", "div") and operands[0] is target:
        return [(target, trace, _scaled_in_part(name, operands, options))]
    if not target._is_whole:
        is_sum = name in ("copy", "add") and is_traced(operands[-1])  # as into a loop's own buffer
        terms = derive("add", operands, options, terms_of) if is_sum else None
        return [(target, trace, EDITED if terms is None else terms._replace(is_mixed=True))]
    return [(target, trace, derive(name, operands, options, terms_of))]


def _scaled_in_part(name: str, operands: list[Any], options: dict[str, Any]) -> Terms:
    """One more weight stands for the part and its factor, in which the ranks must agree."""
    part, *others = operands
    factor = derive(name, operands, options, lambda one: Terms() if one is part else None)
    if _source(others) or not factor or factor.is_edited or not factor.weights:
        return EDITED
    weight = hash((*factor.weights, part.storage_offset(), *part.shape, *part.stride()))
    return (terms_of(part) or EDITED).plus(Terms((float(weight),)))


def _follow_result(name: str, operands: list[Any], options: dict[str, Any], result: Any) -> None:
    if type(result) is not torch.Tensor or not (source := _source([*operands, *options.values()])):
        return
    first: Any = operands[0] if operands else None
    trace = _trace_of(first)
    if trace and (name in _ALIASES or _compat.view_base(result) is _compat.view_base(first)):
        is_whole = first._is_whole and (name in _ALIASES or result.numel() == first.numel())
        if is_whole or not trace.parts:
            trace.tracer.follow(result, trace, is_whole=is_whole)
        return
    terms = derive(name, operands, options, terms_of)
    traces = filter(None, map(_trace_of, _flat([*operands, *options.values()])))
    if terms and source.terms and result.numel() > 1 and all(map(_Trace.is_open, traces)):
        source.tracer.open(result, source.terms)  # A single number, such as a norm, is no gradient.
        return
    # A loss or a weight that is computed from gradients has gradients of its own.
    if terms and not (result.requires_grad and (terms.is_edited is True or terms.is_mixed)):
        source.tracer.follow(result, _Trace(source.tracer)).set(result, terms)


def _source(values: Iterable[Any]) -> _Trace | None:
    return next(filter(None, map(_trace_of, _flat(values))), None)


def _flat(values: Iterable[Any]) -> list[Any]:
    return [x for one in values for x in (one if isinstance(one, list | tuple) else [one])]


def _rows(operands: list[Any]) -> list[list[Any]]:
    """Split the operands of a ``_foreach`` call into those of single calls."""
    count = max(len(one) for one in operands if isinstance(one, list | tuple))
    return [[x[k] if isinstance(x, list | tuple) else x for x in operands] for k in range(count)]
