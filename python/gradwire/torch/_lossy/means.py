"""Lossy means of a DDP model's buckets, and what is kept of each parameter between steps.

In: a spec, buckets as they lie, facts of a step. Out: their exchanges; the state as bytes. Assumes:
one thread at a time; layouts are those of all ranks. Whether a step's means were used is told once,
at its end, alike on all ranks.
"""

from __future__ import annotations

import base64
import hashlib
import logging
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import torch

from gradwire import _core
from gradwire.dtypes import parse_dtype
from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch._comm.peers import Peers
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._config.spec import describe_spec
from gradwire.torch._experimental import extension_for
from gradwire.torch._layout import ALL_REDUCE, Layout, Shape, dtype_name, memory_shape, slices
from gradwire.torch._lossy.local_group import LocalGroup

_logger = logging.getLogger("gradwire.torch")
CODED = {"float32", "bfloat16", "float16"}  #: dtypes of a layout that lossy methods take
Shapes = Mapping[str, Shape]
_FEW = 4096  # elements of a model, whose bytes do not matter


@dataclass(frozen=True)
class Facts:
    """What a step knows beside the gradients; the same on all ranks."""

    keep: float | None = None  #: in place of the method's own
    learning_rate_ratio: float = 1.0  #: last step's rate / this one's


def fingerprint(text: str) -> list[int]:
    """Two numbers whose maxima over all ranks cancel if the text is the same everywhere."""
    number = int.from_bytes(hashlib.sha256(text.encode()).digest()[:7], "little")
    return [number, -number]


class Details(NamedTuple):
    """What a checkpoint holds beside the method's own bytes; see ``LossyMeans.save_details``."""

    coders: Mapping[str, int] = MappingProxyType({})
    slices: int = 1
    training: bytes = b""
    trained: frozenset[str] = frozenset()  #: These have state, also if they are frozen now.

    @classmethod
    def of(cls, saved: Mapping[str, Any]) -> Details:
        coders = {name: int(coder) for name, coder in saved.get("coders", {}).items()}
        training, trained = base64.b64decode(saved.get("training", "")), saved.get("trained", ())
        return cls(coders, int(saved.get("slices", 1)), training, frozenset(trained))


class LossyMeans:
    """One model's state, and the buckets that refer to it by parameter name."""

    def __init__(
        self,
        options: Options,
        peers: Peers,
        names: Names,
        shapes: Shapes | None,
        scatters: bool,
        warnings: set[str],
    ) -> None:
        """warnings: those that have been logged, also by other states of the session."""
        self._arguments = peers, names, shapes, scatters
        self._wanted = self._facts = Facts()
        self._has_warned = False
        self._warnings = warnings
        self.start_anew(options)

    def start_anew(self, options: Options) -> None:
        """Make an empty state, for ranks or for nodes as the options say."""
        peers, names, shapes, scatters = self._arguments
        sharing = len(peers.nodes.local) if peers.nodes.count > 1 else 1
        self._bandwidth = options.link.lossy_bytes_per_s(sharing)
        self.rank, self.world = peers.rank, peers.world
        self.spec = options.spec.text
        self._rules_exempt = options.rules.only_exempt()
        self._nodes = nodes = peers.nodes
        #: In a reduce-scatter, each rank's part of a parameter is a tensor of its own.
        self._parts = [f"@{rank}" for rank in range(peers.world)] if scatters else [""]
        if scatters and not nodes.is_flat:  # without residuals, summing a node first costs nothing
            options = replace(options, is_hierarchical=True, shares_residuals=True)
        parameters = names.parameters()
        parts = {name + part: p for name, p in parameters.items() for part in self._parts}
        text = options.rules.lossy_text(options.spec, parts)
        #: The method's rank and world size: those of this rank, or under local_group of its node.
        self.place = (
            (nodes.index, nodes.count) if options.is_hierarchical else (peers.rank, peers.world)
        )
        self._state = _core.LossyState(text, *self.place, threads=options.threads)
        self.has_momentum = self._state.has_momentum
        self.adjust = self._state.adjust
        self.extension = extension_for(self._state, peers)
        self._buckets: dict[int, tuple[Layout, _core.LossyBucket]] = {}
        self._shares: dict[int, _core.LossyBucket] = {}  # this rank's part of split reduce-scatters
        self._norms: dict[str, float] = {}
        group_of = options.rules.group_of
        if shapes is None:
            shapes = {
                name: memory_shape(tuple(p.shape), p.stride())
                for name, p in parameters.items()
                if dtype_name(p.dtype) in CODED
            }
        self._tensors = {
            name + part: (shape, self._exempts(group_of(parameters[name])))
            for part in self._parts
            for name, shape in shapes.items()
        }
        self._frozen = {name for name, p in parts.items() if not p.requires_grad}
        self.has_state = any(describe_spec(spec.text).state != "none" for spec in options.given)
        self.names_with_state = sorted(shapes) if self.has_state else []
        sizes = {name: math.prod(shape) for name, (shape, _) in self._tensors.items()}
        trained = {name: sizes[name] for name in self._trained()}
        self.trained_elements = sum(trained.values())
        self.local_group: LocalGroup | None = None
        if options.is_hierarchical:
            self.local_group = LocalGroup(
                peers,
                [trained, {name: size for name, size in sizes.items() if name not in trained}],
                self._state.spans_model,
                options.shares_residuals,
                lambda name, count: (
                    not scatters and self._state.can_slice((name, *self._tensors[name]), count)
                ),
            )
        self._omits_foreign = options.omits_foreign_state
        self._led_delays: list[_core.LossyDelay] | None = None
        self.delays: dict[str, _core.LossyDelay] = {}  #: of the last step, by parameter
        self.may_drift = self._state.resync_interval > 0  #: ranks may get different gradients
        self.given = options.given
        for spec in options.given:
            self.warn(spec.warning, spec.text)
        self.warn_of_method()

    def warn_of_method(self, *, with_adam: bool = False) -> None:
        text = self._state.warning if with_adam else self._state.warning_without_adam
        if text and not self._has_warned:
            self._has_warned = True
            self.warn(text)

    def warn(self, text: str, spec: str = "") -> None:
        """Log each text once, on rank 0."""
        if self.rank == 0 and text and text not in self._warnings:
            self._warnings.add(text)
            _logger.warning("%s: %s", spec or self.spec, text)

    @property
    def state(self) -> _core.LossyState:
        return self._state

    def _trained(self) -> list[str]:
        """Tensors that stand in for parameters have no ``requires_grad``, and are all trained."""
        return [name for name in self._tensors if name not in self._frozen] or list(self._tensors)

    def note_reduced(self, count: int) -> None:
        """DDP goes on reducing the parameters that were frozen after it had wrapped the model."""
        if count > len(self._arguments[1]) - len(self._frozen):
            self._frozen.clear()

    def is_lossless(self, name: str) -> bool:
        """Tell whether the next step sends a tensor without compressing it."""
        return self._state.is_lossless((name, *self._tensors[name]))

    def warn_if_ineffective(self) -> None:
        """Warn of a spec that cannot halve the bytes, if another one can."""
        tensors = [(n, *self._tensors[n]) for n in self._trained() if not self._tensors[n][1]]
        sizes = [math.prod(shape) for _, shape, _ in tensors]

        def costs(state: _core.LossyState) -> list[int]:
            """Factors travel as float32, and so count twice against 16-bit gradients."""
            values = map(state.uncompressed_values, tensors)
            return [min(2 * count, size) for count, size in zip(values, sizes, strict=True)]

        own, half = costs(self._state), sum(sizes) / 2
        if sum(own) <= half or sum(sizes) < _FEW or not self._rules_exempt:
            return
        name, shape, _ = tensors[own.index(max(own))]
        others = ("qsgd", "qsgd(dense_vectors=false)")
        if better := [spec for spec in others if sum(costs(_core.LossyState(spec, 0, 1))) <= half]:
            self.warn(
                "it compresses little of this model, whose tensors are too small or too thin for "
                f"it, such as {name.partition('@')[0]} of shape {shape}. Use {better[0]!r}, which "
                "compresses them"
            )

    def _exempts(self, group: int) -> bool:
        return group > 0 and self._rules_exempt

    def _is_omitted(self, name: str) -> bool:
        """The state takes such a tensor for an exact one, which has no arrays."""
        group = self.local_group if self._omits_foreign else None
        return group is not None and not group.codes(name, self._nodes.position)

    def _delay_group(self) -> LocalGroup | None:
        """Return the group in which a rank knows the delays of some parameters only."""
        group = self.local_group
        return group if group and (group.first_rank_decides or self._omits_foreign) else None

    def lines(self, layout: Layout) -> list[str]:
        """What ranks compare of a new bucket, because its rounds depend on the loaded state."""
        lines = self.bucket(layout).agreement().splitlines() if layout.names else []
        plan = {} if self._omits_foreign and not self._state.spans_model else self.plan()
        lines += [f"{name} as {plan[name]}" for name in layout.names if name in plan]
        lines = [f"{line} (from the same checkpoint?)" for line in lines]
        return lines if self.local_group is None else self.local_group.leader_lines(lines)

    def plan(self) -> dict[str, str]:
        return {
            name.removesuffix(self._parts[0]): spec
            for name, spec in self._state.plan()
            if name.endswith(self._parts[0]) and not self._is_omitted(name)
        }

    # --- between steps ----------------------------------------------------------------------------

    def set_keep(self, keep: float | None) -> None:
        if keep is not None and not 0 < keep <= 1:
            raise ArgumentError(f"keep must be above 0 and at most 1, or None, got {keep!r}")
        self._wanted = replace(self._wanted, keep=keep)

    def set_learning_rate_ratio(self, ratio: float) -> None:
        if not 0 < ratio < math.inf:
            raise ArgumentError(f"learning_rate_ratio must be above 0 and finite, got {ratio!r}")
        self._wanted = replace(self._wanted, learning_rate_ratio=ratio)

    @property
    def network(self) -> bytes:
        """Of a learned method; nothing if there is none."""
        return self._state.network

    def set_network(self, network: bytes) -> None:
        self._state.set_network(network)

    def save(self, output: np.ndarray | None = None) -> dict[str, torch.Tensor]:
        """Return the state and that of a network in training, as tensors of bytes.

        output: of at least ``state.saved_size`` bytes, to hold the former.
        """
        output = np.empty(self._state.saved_size, np.uint8) if output is None else output
        self._state.save_into(output)
        parts = {"lossy": torch.from_numpy(output)}
        if training := self.extension.save():
            parts["training"] = torch.frombuffer(bytearray(training), dtype=torch.uint8)
        return parts

    def save_details(self) -> dict[str, Any]:
        """Return plain values, for ``Details``. "method" tells other specs and rules apart."""
        training = base64.b64encode(self.extension.save()).decode()
        details: dict[str, Any] = {"method": self.identity(), "training": training}
        details["trained"] = self._trained() if self.has_state else []
        return details | (self.local_group.save() if self.local_group else {})

    def identity(self) -> int:
        exempt = sorted(name for name, (_, is_exempt) in self._tensors.items() if is_exempt)
        return fingerprint(repr((self._state.spec, exempt)))[0]

    def is_same_spec(self, saved: bytes) -> bool:
        """Tell it from the bytes of any rank's state."""
        outline = self._state.without_tensors(saved)
        try:
            _core.LossyState(self._state.spec, *self.place).load(outline)
        except ArgumentError:
            return False
        return True

    def saved_bound(self, parameters: Mapping[str, torch.Tensor]) -> int:
        """The largest size of the part "lossy" in any step, until further layers are trained."""
        self._frozen -= {name for name, p in parameters.items() if p.requires_grad}
        rows, tensors = self.sliced_rows() if self._omits_foreign else {}, []
        for name in self._trained():
            shape, is_exact = self._tensors[name]
            if self._is_omitted(name):  # Only its name and shape are saved.
                shape = (0,) * len(shape)
            tensors.append((name, (rows[name][1], *shape[1:]) if name in rows else shape, is_exact))
        return self._state.saved_bound(tensors) + self.extension.saved_bound()

    def shapes(self) -> dict[str, Shape]:
        return {name: shape for name, (shape, _) in self._tensors.items()}

    def codes(self, name: str) -> bool:
        """Tell whether this rank keeps the state of this tensor, or of a slice of it."""
        group = self.local_group
        return (group is None or group.codes(name, self._nodes.position)) and name in self._tensors

    def sliced_rows(self) -> dict[str, tuple[int, int]]:
        """Return the first row and the number of rows of each slice that this rank codes."""
        if (group := self.local_group) is None:
            return {}
        rows = {
            name: group.rows(name, shape, self._nodes.position)
            for name, (shape, _) in self._tensors.items()
            if group.coders.get(name) == _core.SLICED
        }
        return {name: (own.start, len(own)) for name, own in rows.items() if own}

    def codes_like(self, rank: int) -> bool:
        """Tell whether another rank keeps the state of the same tensors as this one."""
        position = self._nodes.position
        peers = (ranks[position : position + 1] for ranks in self._nodes.members)
        return self.local_group is None or any(rank in ranks for ranks in peers)

    def writable_array(self, name: str, kind: _core.LossyArray) -> np.ndarray:
        """A flat view, valid until the next step; empty if the tensor has no such array."""
        shape, is_exact = self._tensors[name]
        if (rows := self.sliced_rows().get(name)) is not None:
            shape = (rows[1], *shape[1:])
        self._state.add_tensor((name, shape, is_exact))
        return self._state.writable_array(name, kind)

    def shrink(self, name: str, factor: float) -> None:
        """Scale what is kept of a tensor's gradients."""
        for kind in _core.LossyArray:
            if self._state.array(name, kind).size:
                self._state.writable_array(name, kind)[:] *= factor

    def load(self, parts: dict[str, np.ndarray], details: Details | None = None) -> None:
        """Raises ArgumentError for a state of another method, rank, world or shape."""
        group, (coders, slices, training, trained) = self.local_group, details or Details()
        if group is not None:
            group.check(coders, slices)
        if group is not None and group.moves(coders, slices):
            # The tensors may get other shapes. A trial comes first, so that an error loses nothing.
            _core.LossyState(self._state.spec, *self.place).load(parts["lossy"])
            self.close()
            self._state.forget_tensors()
            group.resume(coders, slices)
        self._state.load(parts["lossy"])
        self._frozen -= trained
        self.extension.load(training or bytes(parts.get("training", b"")))

    # --- in a step --------------------------------------------------------------------------------

    def begin_step(self, scale_growth: float) -> GradwireError | None:
        """Take the facts of the step that begins; returns what it is to fail with."""
        self._facts = self._wanted
        if self._facts.learning_rate_ratio == scale_growth:
            # Scripts for 0.1.0 report a change of the loss scale this way; it is handled already.
            self._facts = replace(self._facts, learning_rate_ratio=1.0)
        return self.extension.take_error()

    def bucket(self, layout: Layout) -> _core.LossyBucket:
        known = self._buckets.get(layout.bucket)
        if known is None or known[0] != layout:
            named = [
                (name + part, tensor.shape, self._exempts(tensor.group) or self._is_omitted(name))
                for part in self._parts
                for name, tensor in zip(layout.names, layout.tensors, strict=True)
            ]
            make = partial(_core.LossyBucket, self._state, layout.bucket, parse_dtype(layout.dtype))
            if self.local_group is None:
                bucket = make(named)
            else:
                coders = [self.local_group.coders.get(name, 0) for name, _, _ in named]
                count = self.local_group.slices
                numbers, is_summed = self._nodes.numbers, layout.is_by_parameter
                bucket = make(named, self.rank, numbers, coders, count, is_summed)
                if layout.is_split and layout.operation != ALL_REDUCE:
                    count, position = len(layout.names), self._nodes.position
                    firsts = [count * ranks[position] for ranks in self._nodes.members]
                    self._shares[layout.bucket] = make(
                        [t for k in firsts for t in named[k : k + count]]
                    )
            known = self._buckets[layout.bucket] = layout, bucket
        return known[1]

    def own_elements(self, layout: Layout) -> dict[str, slice]:
        """Return what this rank's buffer for a layout holds of each tensor."""
        tensors = zip(layout.names, layout.shapes, strict=True)
        if self.local_group is None or not layout.is_by_parameter:
            return {name: slice(0, math.prod(shape)) for name, shape in tensors}
        return {
            n: self.local_group.elements(n, shape, self._nodes.position) for n, shape in tensors
        }

    def parts(self, layout: Layout, buffer: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return the views of ``own_elements`` in that buffer."""
        sizes = [own.stop - own.start for own in self.own_elements(layout).values()]
        return dict(zip(layout.names, buffer.split(sizes), strict=True))

    def parts_by_coder(
        self, layout: Layout, bucket: torch.Tensor
    ) -> list[list[torch.Tensor]] | None:
        """Return the views of a whole bucket that each rank of the node codes, if they share it."""
        if (group := self.local_group) is None or not layout.is_by_parameter:
            return None
        tensors = list(zip(slices(layout, bucket).items(), layout.shapes, strict=True))
        return [
            [
                part[group.elements(name, shape, position)]
                for (name, part), shape in tensors
                if group.codes(name, position)
            ]
            for position in range(len(self._nodes.local))
        ]

    def exchange(self, layout: Layout, data: Any, step: int) -> _core.Exchange:
        """Start the exchange of a bucket; data: its bytes, which it reads and overwrites."""
        facts, bucket = self._facts, self.bucket(layout)
        start = bucket.start
        if layout.operation != ALL_REDUCE:
            start = (
                self._shares[layout.bucket] if layout.is_split else bucket
            ).start_reduce_scatter
        return start(
            data,
            step % 2**32,
            facts.keep,
            facts.learning_rate_ratio,
            link_bytes_per_s=self._bandwidth,
        )

    def add(
        self, layout: Layout, dtype: torch.dtype, data: np.ndarray, loss_scale: float | None
    ) -> bool:
        """Take the next elements of a bucket. Returns False if they overflow under a loss scale."""
        facts = self._facts
        return self.bucket(layout).add(
            parse_dtype(dtype), data, facts.keep, facts.learning_rate_ratio, loss_scale
        )

    def exchange_added(self, layout: Layout, shards: Shape, step: int) -> _core.Exchange:
        facts = self._facts
        return self.bucket(layout).start_added(
            shards, step % 2**32, facts.keep, facts.learning_rate_ratio, self._bandwidth
        )

    def note_norms(self, layout: Layout, factor: float) -> None:
        """Call it after an all-reduce, whose means are then multiplied by the factor."""
        for name, norm in zip(layout.names, self.bucket(layout).mean_norms(), strict=True):
            if not layout.is_split or self.codes(name):
                self._norms[name] = factor * norm

    def take_norms(self, names: Iterable[str]) -> dict[str, float]:
        """Return the norms of the last means, as far as this rank has had them."""
        return {name: self._norms.pop(name) for name in names if name in self._norms}

    def close(self) -> None:
        """Free the buckets; what is kept of their tensors stays, to be saved."""
        self._buckets.clear()
        self._shares.clear()

    def reset(self) -> None:
        """Forget what earlier steps have agreed on; all ranks do it after a step that failed."""
        for bucket in [*(whole for _, whole in self._buckets.values()), *self._shares.values()]:
            bucket.reset()

    # --- at its end -------------------------------------------------------------------------------

    def numbers(self) -> list[int]:
        """What ranks join by maximum to see whether their facts are the same."""
        numbers = fingerprint(self._said())
        if group := self._delay_group():
            numbers += group.delay_numbers(self._state.delays(self._facts.keep))
        return numbers

    def take_numbers(self, joined: list[int]) -> ArgumentError | None:
        """Returns an error where ranks had other facts; alike on all of them."""
        if group := self._delay_group():
            self._led_delays = group.delays(joined[2:])
        if joined[0] == -joined[1]:
            return None
        return ArgumentError(
            "ranks differ in keep, in learning_rate_ratio or in the steps that their states have "
            f"seen; this one has {self._said()}"
        )

    def end_step(self, *, applied: bool) -> None:
        """End a step. applied: all ranks use its means; else what was sent stays in what is kept.

        The ratio of learning rates was of this step alone.
        """
        delays = (
            self._state.delays(self._facts.keep) if self._led_delays is None else self._led_delays
        )
        self.delays = {delay.name: delay for delay in delays}
        self._state.end_step(applied)
        self.warn_of_method()
        self._wanted = replace(self._wanted, learning_rate_ratio=1.0)

    def _said(self) -> str:
        facts = self._facts
        return (
            f"keep {facts.keep}, learning_rate_ratio {facts.learning_rate_ratio}, "
            f"step {self._state.step}"
        )
