"""Counters of one model's exchanges. In: what each exchange counted. Out: totals as ``Stats``."""

from __future__ import annotations

import json
import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any

from gradwire import _core

_logger = logging.getLogger("gradwire.torch")
_BATCH = 64  # exchanges
_WAYS = ("to_owners", "from_owners", "reduce_scatter", "all_gather")
_UNSAVED = (
    *("choice", "level", "policy_ms", "uses_plugin", "outcome"),
    *("route", "why_not_device", "padding_bytes", "repeats"),
)


@dataclass
class Way:
    """Bytes that this rank sent in one phase of its exchanges, counted once per receiver."""

    original_bytes: int = 0  #: of the dense tensors
    payload_bytes: int = 0  #: after compression
    header_bytes: int = 0  #: 48 per message; on a device they count as payload

    @property
    def sent_bytes(self) -> int:
        """Payload and headers."""
        return self.payload_bytes + self.header_bytes

    @property
    def size_fraction(self) -> float:
        """sent_bytes / original_bytes, lower is better; 1.0 before the first exchange."""
        return self.sent_bytes / self.original_bytes if self.original_bytes else 1.0

    def __add__(self, other: Way) -> Way:
        return Way(*(a + b for a, b in zip(_values(self), _values(other), strict=True)))


@dataclass
class Group:
    """Bytes of the parameters of one rule, or of those that no rule matches.

    All phases together, counted once per receiver. Headers belong to no group.
    """

    original_bytes: int = 0  #: of the dense tensors
    payload_bytes: int = 0  #: after compression

    @property
    def size_fraction(self) -> float:
        """payload_bytes / original_bytes, lower is better; 1.0 before the first exchange."""
        return self.payload_bytes / self.original_bytes if self.original_bytes else 1.0

    def __add__(self, other: Group) -> Group:
        return Group(
            self.original_bytes + other.original_bytes, self.payload_bytes + other.payload_bytes
        )


@dataclass
class Lossy:
    """What a lossy method made of this rank's tensors, each counted once, whoever receives it."""

    elements: int = 0  #: of the tensors that the method compressed
    asked: int = 0  #: the target number to send; equals ``selected`` for a fixed threshold
    selected: int = 0  #: the number sent
    index_bytes: int = 0
    value_bytes: int = 0  #: including scales
    frame_bytes: int = 0  #: framing overhead
    exact_bytes: int = 0  #: of tensors that were sent losslessly

    @property
    def density(self) -> float:
        """selected / elements; 1.0 before the first exchange."""
        return self.selected / self.elements if self.elements else 1.0

    @property
    def asked_density(self) -> float:
        """asked / elements; 1.0 before the first exchange."""
        return self.asked / self.elements if self.elements else 1.0

    @property
    def index_bits(self) -> float:
        """Index bits per element sent."""
        return 8 * self.index_bytes / self.selected if self.selected else 0.0

    @property
    def value_bits(self) -> float:
        """Value bits per element sent."""
        return 8 * self.value_bytes / self.selected if self.selected else 0.0

    def __add__(self, other: Lossy) -> Lossy:
        return Lossy(*(a + b for a, b in zip(_values(self), _values(other), strict=True)))


@dataclass(frozen=True)
class BetweenNodes:
    """What this rank has put on the link to other nodes, beside plain training on a ring.

    Uncompressed collectives count too, unless the NCCL plugin codes them.
    A node's ranks share its traffic only roughly evenly; add theirs for the node's exact total.
    """

    sent_bytes: int = 0  #: with headers; what goes to several ranks of a node counts once
    ring_bytes: int = 0  #: this rank's share of what an uncompressed ring sends out of its node

    @property
    def size_fraction(self) -> float:
        """sent_bytes / ring_bytes, lower is better; 1.0 on a single node."""
        return self.sent_bytes / self.ring_bytes if self.ring_bytes else 1.0


@dataclass(frozen=True)
class Choice:
    """What "auto" has chosen, and what it takes on this rank."""

    spec: str  #: in use now
    reason: str
    predicted_step_ms: float  #: with it; 0.0 before the first choice
    measured_step_ms: float  #: median of the last steps since it was chosen, 0.0 before


@dataclass(frozen=True)
class LossyOutcome:
    """What became of a lossy method's gradients on this rank, in the last window of 50 steps."""

    skipped: float  #: The share of the steps that overflowed, or that the loop discarded.
    #: The share of the delivered gradient's norm that the loop removed in a typical step, as by
    #: clipping. A constant factor does not count. It is 0.0 for a method without residuals.
    removed: float
    residual: float  #: The residual's norm, as a multiple of a gradient's.
    warnings: tuple[str, ...]  #: What these figures have caused, also in earlier windows.


@dataclass
class Stats:
    """Totals of this rank since the hook was made, or since the state that was loaded.

    Times are of the communication thread, which runs beside the backward pass. Plain all-reduces
    that the backward pass begins itself count as waited for while one of them is under way.
    """

    steps: int = 0
    buckets: int = 0
    to_owners: Way = field(default_factory=Way)  #: gradients, to those that add
    from_owners: Way = field(default_factory=Way)  #: sums, sent back; nothing for gather_merge
    reduce_scatter: Way = field(default_factory=Way)  #: gradients of sharded models
    all_gather: Way = field(default_factory=Way)  #: parameters of sharded models
    #: by rule, as ``str(rule)``; what no rule matches under the model's spec
    groups: dict[str, Group] = field(default_factory=dict)
    lossy: Lossy = field(default_factory=Lossy)  #: of a lossy spec
    plain_bytes: int = 0  #: of buckets in plain collectives, and of uncoded values inside a node
    encode_ms: float = 0.0
    wait_ms: float = 0.0
    decode_ms: float = 0.0  #: decoding and adding
    choice: Choice | None = None  #: of the spec "auto"; no total, and not saved
    level: int | None = None  #: of the host's lossless codec, as set now; not saved
    policy_ms: float = 0.0  #: that a policy has spent on estimates and decisions; not saved
    between_nodes: BetweenNodes = field(default_factory=BetweenNodes)
    uses_plugin: bool = False  #: ``plain_bytes`` are left to NCCL for the plugin to code; not saved
    outcome: LossyOutcome | None = None  #: of a lossy spec, after its first 50 steps; not saved
    #: Where traffic is coded now: "device", "host", "blockwise", or "plain" for nowhere; not saved.
    route: str = "plain"
    why_not_device: str = ""  #: why this model's traffic cannot take that route; not saved
    padding_bytes: int = 0  #: the part of the payload that fills a predicted length; not saved
    repeats: int = 0  #: exchanges that have exceeded it, or have met a large spike; not saved

    @property
    def exchanged(self) -> Way:
        """All phases together, without plain collectives."""
        return self.to_owners + self.from_owners + self.reduce_scatter + self.all_gather

    @property
    def original_bytes(self) -> int:
        """Bytes of the dense tensors, in all phases; see ``size_fraction``."""
        return self.exchanged.original_bytes

    @property
    def payload_bytes(self) -> int:
        """Compressed bytes, in all phases."""
        return self.exchanged.payload_bytes

    @property
    def sent_bytes(self) -> int:
        """All bytes of exchanges: payload and headers, without plain collectives."""
        return self.exchanged.sent_bytes

    @property
    def size_fraction(self) -> float:
        """The share of plain training's bytes, lower is better; 1.0 before the first exchange.

        On several nodes it is ``between_nodes.size_fraction``, the share that leaves a node. Plain
        training is an all-reduce, or a sharded model's reduce-scatter and all-gathers.

        On a single node it is sent_bytes / original_bytes, which leaves out plain collectives.
        Under "bf16+lossless" and the like, the original bytes have the cast's dtype. Gossip and
        pipelines are compared with their dense messages.
        """
        if self.between_nodes.ring_bytes:
            return self.between_nodes.size_fraction
        return self.exchanged.size_fraction


class Counters:
    """The ``Stats`` that the communication thread adds to and other threads read."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._stats = Stats()
        self._exchanges: list[tuple[dict[str, Any], int, float, Sequence[str], str]] = []
        self._listeners: list[Callable[[], None]] = []

    def add_exchange(
        self,
        counted: dict[str, Any],
        ring_bytes: int,
        wait_s: float,
        labels: Sequence[str],
        kind: str = "all_reduce",
    ) -> None:
        """Add what ``Exchange.stats()`` gave.

        ring_bytes: as in ``BetweenNodes``. labels: the names of its groups. kind: all_reduce,
        reduce_scatter, all_gather.
        """
        with self._lock:
            self._exchanges.append((counted, ring_bytes, wait_s, labels, kind))
            if len(self._exchanges) >= _BATCH:
                self._take_exchanges()

    def _take_exchanges(self) -> None:
        """Add them to the totals. One at a time, with cold caches, that takes far longer."""
        exchanges, self._exchanges = self._exchanges, []
        for counted, ring_bytes, wait_s, labels, kind in exchanges:
            there, back = _way(counted["to_owners"]), _way(counted["from_owners"])
            stats = self._stats
            self._add_ways(kind, there, back)
            groups = counted["groups"] or [_as_group(there + back)]  # a lossy exchange has one
            stats.groups = _with_groups(stats.groups, labels[: len(groups)], groups)
            stats.lossy += _lossy(counted["lossy"])
            stats.plain_bytes += counted["inside_nodes"]
            stats.between_nodes = BetweenNodes(
                stats.between_nodes.sent_bytes + counted["between_nodes"],
                stats.between_nodes.ring_bytes + ring_bytes,
            )
            stats.encode_ms += 1e3 * counted["encode_s"]
            stats.decode_ms += 1e3 * counted["decode_s"]
            stats.wait_ms += 1e3 * wait_s

    def _add_ways(self, kind: str, there: Way, back: Way) -> None:
        stats = self._stats
        stats.buckets += 1
        if kind == "reduce_scatter":
            stats.reduce_scatter += there
        elif kind == "all_gather":
            stats.all_gather += back
        else:
            stats.to_owners += there
            stats.from_owners += back

    def add_on_device(
        self, kind: str, traffic: _core.DeviceTraffic, ring_bytes: int, label: str
    ) -> None:
        """Add an exchange of the device's route. The arguments are as in ``add_exchange``."""
        there, back = (Way(way.original, way.sent) for way in (traffic.reduction, traffic.gather))
        self.add_between_nodes((there + back).sent_bytes, ring_bytes)
        with self._lock:
            stats = self._stats
            self._add_ways(kind, there, back)
            stats.groups = _with_groups(stats.groups, [label], [_as_group(there + back)])
            stats.padding_bytes += traffic.reduction.padding + traffic.gather.padding
        self.add_repeats(traffic.has_repeated)

    def add_repeats(self, count: int) -> None:
        with self._lock:
            self._stats.repeats += count

    def add_wait(self, seconds: float) -> None:
        with self._lock:
            self._stats.wait_ms += 1e3 * seconds

    def add_message(self, original: int, sent: int, encode_s: float) -> None:
        with self._lock:
            self._stats.to_owners += Way(original, sent)
            self._stats.encode_ms += 1e3 * encode_s

    def add_between_nodes(self, sent: int, ring: int) -> None:
        """Add traffic that is no exchange; the arguments are as in ``BetweenNodes``."""
        with self._lock:
            nodes = self._stats.between_nodes
            self._stats.between_nodes = BetweenNodes(
                nodes.sent_bytes + sent, nodes.ring_bytes + ring
            )

    def add_quantized(self, kind: str, original: int, sent: int) -> None:
        """Add a reduction of "blockwise"."""
        with self._lock:
            self._add_ways(kind, Way(original, sent), Way())

    def add_plain(self, size: int, wait_s: float) -> None:
        with self._lock:
            self._stats.buckets += 1
            self._stats.plain_bytes += size
            self._stats.wait_ms += 1e3 * wait_s

    def note_outcome(self, outcome: LossyOutcome) -> None:
        """Where a model has several lossy states, the one with the most warnings is shown."""
        with self._lock:
            shown = self._stats.outcome
            if shown is None or len(outcome.warnings) >= len(shown.warnings):
                self._stats.outcome = outcome

    def add_step(self) -> None:
        """Count a step and tell those who listen, on this thread."""
        with self._lock:
            self._stats.steps += 1
            listeners = list(self._listeners)
        for listener in listeners:
            try:
                listener()
            except Exception:  # whoever only watches must not stop the others
                _logger.exception("a function given to on_step has failed and is called no more")
                with self._lock:
                    self._listeners.remove(listener)

    def listen(self, listener: Callable[[], None]) -> None:
        with self._lock:
            self._listeners.append(listener)

    @property
    def steps(self) -> int:
        return self._stats.steps

    def read(self) -> Stats:
        with self._lock:
            self._take_exchanges()
            return replace(self._stats)  # ways and groups are not changed in place, but made anew

    def state_dict(self) -> dict[str, Any]:
        totals = asdict(self.read())
        for unsaved in _UNSAVED:
            del totals[unsaved]
        # A distributed checkpoint must hold every key of the fresh state that it is loaded into.
        if not totals["between_nodes"]["ring_bytes"]:
            del totals["between_nodes"]
        for way in _WAYS:  # It also loads no other keys, and old checkpoints count padding.
            totals[way]["padding_bytes"] = 0
        return totals

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take over totals; counters that this version does not know are dropped."""
        totals = _known(Stats, state)
        for way in _WAYS:
            saved = totals.get(way, {})
            totals[way] = Way(**_known(Way, saved))
            totals[way].header_bytes += saved.get("padding_bytes", 0)
        groups = totals.get("groups", {})
        groups = json.loads(groups) if isinstance(groups, str) else groups
        totals["groups"] = {name: Group(**_known(Group, group)) for name, group in groups.items()}
        totals["lossy"] = Lossy(**_known(Lossy, totals.get("lossy", {})))
        totals["between_nodes"] = BetweenNodes(
            **_known(BetweenNodes, totals.get("between_nodes", {}))
        )
        with self._lock:
            self._stats, self._exchanges = Stats(**totals), []


class Reporting:
    """What states have in common for those who watch."""

    _counters: Counters

    def stats(self) -> Stats:
        """Return the totals of this rank so far."""
        raise NotImplementedError

    def on_step(self, function: Callable[[Stats], None]) -> None:
        """Call ``function(stats)`` at the end of each step on this rank, with the totals so far.

        It is called on the thread that ends the step, which may be any, before ``backward()``
        returns; so it should be quick and must make no collectives. One that raises is logged
        and called no more.
        """
        self._counters.listen(lambda: function(self.stats()))


def with_half_the_original(counted: dict[str, Any]) -> dict[str, Any]:
    """Compare an exchange with a collective that has half as many uncompressed bytes."""

    def halved(counts: dict[str, int]) -> dict[str, int]:
        return counts | {"original": counts["original"] // 2}

    ways = {way: halved(counted[way]) for way in ("to_owners", "from_owners")}
    return counted | ways | {"groups": [halved(group) for group in counted["groups"]]}


def _way(counted: dict[str, int]) -> Way:
    return Way(counted["original"], counted["payload"], counted["header"])


def _as_group(way: Way) -> dict[str, int]:
    return {"original": way.original_bytes, "payload": way.payload_bytes}


def _lossy(counted: dict[str, int]) -> Lossy:
    c = counted
    return Lossy(
        c["elements"], c["asked"], c["selected"], c["index"], c["values"], c["frames"], c["exact"]
    )


def _with_groups(
    groups: dict[str, Group], labels: Sequence[str], counted: Sequence[dict[str, int]]
) -> dict[str, Group]:
    totals = dict(groups)
    for label, group in zip(labels, counted, strict=True):
        totals[label] = totals.get(label, Group()) + Group(group["original"], group["payload"])
    return totals


def _values(counted: Way | Lossy) -> list[int]:
    return [getattr(counted, name) for name in counted.__dataclass_fields__]


def _known(kind: type[Any], state: dict[str, Any]) -> dict[str, Any]:
    names = {part.name for part in fields(kind)}
    return {name: value for name, value in state.items() if name in names}
