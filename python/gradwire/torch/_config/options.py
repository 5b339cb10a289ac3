"""The options of a hook. In: keyword arguments. Out: ``Options``, checked."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import NamedTuple

import torch

import gradwire
from gradwire import _core
from gradwire._coding.options import thread_count
from gradwire._environment import is_disabled
from gradwire.dtypes import numpy_dtype
from gradwire.errors import ArgumentError
from gradwire.torch._comm.link import MOST_CONNECTIONS, Link
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._config.rules import Parameters, Rules, make_rules, unknown_parameters
from gradwire.torch._config.spec import Spec, parse_spec
from gradwire.torch._layout import ALL_REDUCE, Layout

_WAYS = ("auto", "two_shot", "gather_merge")
_ORDERS = ("gloo", "rank")
_GATHERS = ("whole", "delta")
_STATES = ("host", "device")
_MAX_PIECE = 2**24


@dataclass(frozen=True)
class Options:
    """What all ranks must agree on."""

    spec: Spec
    order: str
    exchange: str
    piece_elements: int | None  #: None: chosen from the link
    rules: Rules = field(default_factory=Rules)
    gather: str = "whole"  #: what of parameters is gathered
    threads: int = 0  #: that code, which may differ by rank; 0 until spare cores are counted
    link: Link = field(default_factory=Link)  #: measured, so that no rank states it
    is_hierarchical: bool = False  #: there is a ``local_group``
    is_disabled: bool = False  #: by GRADWIRE_DISABLE or a partial network; the spec is "none"
    shares_residuals: bool = False  #: it is "auto"; else a node's first rank has them all
    connections: int | None = None  #: between ranks of different nodes; None: chosen from the link
    has_free_order: bool = False  #: the user has not asked for a particular summation order
    has_device_backend: bool = False  #: the model is on a device that the group serves, as NCCL
    given: tuple[Spec, ...] = ()  #: the model's spec and the rules', also under GRADWIRE_DISABLE
    uses_plugin: bool = False  #: What travels losslessly stays with NCCL, whose plugin codes it.
    #: Where a lossy method's state is. "device" holds once that is decided, also by default.
    state: str | None = None

    def collective(self, layout: Layout, parties: int) -> str:
        """The exchange for a bucket. Beyond two parties, gathering would send more than a ring."""
        if layout.operation != ALL_REDUCE:
            return layout.operation
        return self.way(parties)

    def way(self, world: int) -> str:
        if self.exchange != "auto":
            return self.exchange
        return "gather_merge" if world == 2 else "two_shot"

    def piece_of(self, dtype: str, nodes: Nodes) -> int:
        """Elements of a dtype that are encoded and sent at a time."""
        # On a route a piece is passed on only once it is whole, and a message may hold several.
        size = self.link.piece_bytes // (1 if nodes.is_flat else 4)
        return self.piece_elements or size // numpy_dtype(dtype).itemsize

    @property
    def sum_order(self) -> _core.SumOrder:
        return _core.SumOrder["node" if self.is_hierarchical else self.order]

    def labels(self) -> list[str]:
        """The names of groups for statistics: the spec of what no rule matches, then the rules."""
        return [self.spec.text, *self.rules.labels()]

    def facts(self) -> str:
        """One line, the same on ranks that understand each other; rules have their own."""
        return (
            f"spec {self.spec.text!r}, order {self.order!r}, exchange {self.exchange!r}, "
            f"piece_elements {self.piece_elements}, gather {self.gather!r}, "
            f"connections {self.connections}, state {self.state!r}, "
            f"{'a local_group, ' if self.is_hierarchical else ''}gradwire {gradwire.__version__}"
        )

    @property
    def states_lossless_exchange(self) -> bool:
        """Tell whether an option asks for gradwire's own exchange of what travels losslessly."""
        if not self.has_free_order or self.gather == "delta" or self.spec.codec != "lossless":
            return True
        stated = self.spec.options, self.rules, self.piece_elements, self.connections
        is_tuned = any(stated) or self.is_hierarchical or self.exchange != "auto"
        return is_tuned and not self.spec.is_lossy

    @property
    def keeps_tensors_whole(self) -> bool:
        """The kernels take no slices. Nor does the host if it is asked for the kernels' results."""
        return self.state == "device" or (self.state == "host" and "exact=true" in self.spec.text)

    def with_order(self, order: str) -> Options:
        return replace(self, order=order)


class Arguments(NamedTuple):
    """The options as a user has given them, unchecked. ``hook`` documents each."""

    spec: object
    order: object = None
    exchange: object = "auto"
    piece_elements: object = None
    timeout: float | None = None
    rules: object = None
    parameters: Parameters = unknown_parameters  #: that the rules are for
    gather: object = "whole"  #: FSDP2 only
    threads: int | None = None
    local_group: object = None
    nodes: object = None
    connections: object = None
    #: A sharded model computes and communicates there, wherever its parameters are kept.
    device: torch.device | None = None
    state: object = None


def check_arguments(arguments: Arguments, *, disabled: bool = False) -> Options:
    """Check them on this rank alone. GRADWIRE_DISABLE=1 or ``disabled`` makes every spec "none"."""
    spec, order, exchange = arguments.spec, arguments.order, arguments.exchange
    rules, local_group, threads = arguments.rules, arguments.local_group, arguments.threads
    parsed, checked = parse_spec(spec), make_rules(rules, arguments.parameters)
    given = (parsed, *checked.parsed)
    has_free_order = order is None
    gathered = _one_of("gather", arguments.gather, _GATHERS)
    if parsed.is_blockwise:
        _check_blockwise(parsed, order, exchange, checked, gathered)
        order, local_group = "rank", None  # it sums by node anyway
    if checked.has_lossy() and not parsed.is_lossy:
        if parsed.cast or parsed.is_auto:
            raise ArgumentError(
                f"spec {spec!r} cannot be combined with lossy rules; use 'lossless', 'none' or a "
                "lossy method such as 'cast' for the parameters that match no rule"
            )
        parsed = parsed.beside_lossy_rules()
    if parsed.is_lossy:
        _check_lossy(parsed, order, exchange, checked)
        order = order or "rank"
    state = None if arguments.state is None else _one_of("state", arguments.state, _STATES)
    if state == "device" and not parsed.is_lossy:
        raise ArgumentError(f"state='device' is for dgc and topk, not for {spec!r}; omit it")
    if local_group is not None:
        parsed, order = _between_nodes(parsed, order), order or "rank"
    if disabled := disabled or is_disabled():
        parsed, checked, gathered = parse_spec("none"), Rules(), "whole"
    if checked and parsed.method is None:
        stored = f"{parsed.text}+" if parsed.cast else ""
        raise ArgumentError(
            f"spec {spec!r} with rules: it makes plain all-reduces, which cannot compress single "
            f"tensors; use '{stored}lossless(coder=stored)' for parameters that match no rule"
        )
    if gathered == "delta" and parsed.method is None:
        raise ArgumentError(
            f"gather='delta' with spec {spec!r}: plain collectives gather whole parameters; "
            "use 'lossless(coder=stored)' to leave the gradients uncompressed"
        )
    return Options(
        parsed,
        _one_of("order", order or "gloo", _ORDERS),
        _one_of("exchange", exchange, _WAYS),
        _count("piece_elements", arguments.piece_elements, _MAX_PIECE),
        checked,
        gathered,
        (parsed.threads or 0) if threads is None else thread_count(threads),
        is_hierarchical=local_group is not None,
        is_disabled=disabled,
        shares_residuals=isinstance(local_group, str),
        connections=_count("connections", arguments.connections, MOST_CONNECTIONS),
        has_free_order=has_free_order,
        given=given,
        state=state,
    )


def _between_nodes(spec: Spec, order: object) -> Spec:
    """Always use an exchange, because the user's process group does not sum by node."""
    if order == "gloo":
        raise ArgumentError(
            "order='gloo' cannot be used with local_group, which sums each node first; omit order="
        )
    if spec.method:
        return spec
    return parse_spec(f"{spec.text + '+' if spec.cast else ''}lossless(coder=stored)")


def _check_lossy(spec: Spec, order: object, exchange: object, rules: Rules) -> None:
    if order == "gloo":
        raise ArgumentError(
            f"order='gloo' cannot be used with lossy method {spec.text!r}; omit order="
        )
    if exchange != "auto":
        raise ArgumentError(
            f"exchange={exchange!r} cannot be used with lossy method {spec.text!r}; omit exchange="
        )
    if not rules.only_exempt():
        _core.LossyState(rules.lossy_text(spec, {}), 0, 1)  # checks the lossless options


def _check_blockwise(
    spec: Spec, order: object, exchange: object, rules: Rules, gather: str
) -> None:
    given = {"order": order, "exchange": exchange != "auto", "rules": rules}
    for name, is_given in (given | {"gather": gather != "whole"}).items():
        if is_given:
            raise ArgumentError(
                f"{name}= cannot be used with {spec.text!r}, which quantizes all gradients on "
                "their device and leaves parameters to PyTorch; omit it"
            )


def _one_of(name: str, value: object, words: tuple[str, ...]) -> str:
    for word in words:
        if value == word:
            return word
    raise ArgumentError(f"{name} must be one of {', '.join(words)}, got {value!r}")


def _count(name: str, value: object, most: int) -> int | None:
    if value is None:
        return None
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= most:
        raise ArgumentError(f"{name} must be 1 to {most}, got {value!r}")
    return value
