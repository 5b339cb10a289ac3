"""One model's lossy method: it makes the state with its tensors and buckets, and runs its steps.

One thread uses it at a time. Whether a step's means were used is told once, at its end, alike on
all ranks.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import NamedTuple

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch._comm import unequal_steps
from gradwire.torch._comm.ranks import Ranks
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._experimental import extension_for
from gradwire.torch._lgc.learning import Learning
from gradwire.torch._lossy.buckets import LossyBuckets
from gradwire.torch._lossy.facts import Facts, fingerprint
from gradwire.torch._lossy.local_group import LocalGroup
from gradwire.torch._lossy.shared_state import Maximum, SharedState
from gradwire.torch._lossy.tensors import Shapes, Tensors, name_suffixes

_logger = logging.getLogger("gradwire.torch")


class MethodVote(NamedTuple):
    """A rank's view of a step. The ranks combine each number by its maximum."""

    has_loaded: int  #: A state has been loaded, and not yet compared with the other ranks'.
    facts: int  #: This fingerprint cancels with the next field if all ranks have the same facts.
    negated_facts: int
    delays: list[int]  #: See ``LocalGroup.delay_numbers``.

    def numbers(self) -> list[int]:
        return [self.has_loaded, self.facts, self.negated_facts, *self.delays]

    @classmethod
    def of(cls, joined: list[int]) -> MethodVote:
        has_loaded, facts, negated_facts, *delays = joined
        return cls(has_loaded, facts, negated_facts, delays)


class LossyMeans:
    def __init__(
        self,
        options: Options,
        peers: Ranks,
        names: Names,
        shapes: Shapes | None,
        scatters: bool,
        warnings: set[str],
    ) -> None:
        """warnings: those that have been logged, also by other states of the session."""
        self._arguments = peers, names, shapes, scatters
        self._next_facts = Facts()
        self.rank = peers.rank
        self.world = peers.world
        self._spec, self._warnings = options.spec.text, warnings
        self._plain_bits: int | None = None
        self.start_anew(options)
        if widths := [p.element_size() for p in names.parameters().values() if p.requires_grad]:
            self.limit_warm_up(min(widths), phases=2)

    def start_anew(self, options: Options) -> None:
        """Make an empty state, for ranks or for nodes as the options say."""
        peers, names, shapes, scatters = self._arguments
        nodes = peers.nodes
        bytes_per_s = options.link.lossy_bytes_per_s(len(nodes.local) if nodes.count > 1 else 1)
        if scatters and not nodes.is_flat:  # Without residuals, summing a node first costs nothing.
            options = replace(options, is_hierarchical=True, shares_residuals=True)
        suffixes = name_suffixes(peers.world, scatters)
        parts = {name + suffix: p for name, p in names.parameters().items() for suffix in suffixes}
        text = options.rules.lossy_text(options.spec, parts)
        #: The method's rank and world size: those of this rank, or under local_group of its node.
        self.place = (
            (nodes.index, nodes.count) if options.is_hierarchical else (peers.rank, peers.world)
        )
        self.state = _core.LossyState(text, *self.place, threads=options.threads)
        self.state.keep_from_children()
        learns = self.state.wants_samples or self.state.network
        self.extension = Learning(self.state, peers) if learns else extension_for(self.state, peers)
        self.tensors = Tensors(self.state, options, peers, names, shapes, scatters)
        self.buckets = LossyBuckets(self.state, self.tensors, peers, bytes_per_s)
        self.shared = SharedState(self.state, self.tensors, nodes)
        self.given, self.wants_device = options.given, options.state == "device"
        self.has_state = any(spec.has_state for spec in options.given)
        #: There are neither residuals nor warm starts, so any rank's checkpoint serves all ranks.
        self.is_stateless = not self.has_state and not any(
            _core.has_tensor_state(spec.text) for spec in options.given
        )
        self.names_with_state = self.tensors.parameter_names if self.has_state else []
        self.may_drift = self.state.resync_interval > 0  #: Ranks may get different gradients.
        #: These replace the state's own delays where a rank knows those of some parameters only.
        self.led_delays: list[_core.LossyDelay] | None = None
        self._apply_plain_bits()

    @property
    def is_on_device(self) -> bool:
        """A checkpoint may have divided the state in a way that only the host can follow."""
        group, nodes = self.tensors.local_group, self._arguments[0].nodes
        fits = group is None or (nodes.is_even and nodes.count > 1 and not group.has_slices)
        return self.wants_device and fits

    def warn(self, text: str) -> None:
        """Rank 0 logs each text once."""
        if self.rank == 0 and text and text not in self._warnings:
            self._warnings.add(text)
            _logger.warning("%s: %s", self._spec, text)

    def warn_if_ineffective(self) -> None:
        """Warn of a spec that cannot halve the bytes, if another one can."""
        tensors = self.tensors
        text = self.state.ineffective_spec_warning(list(map(tensors.describe, tensors.trained())))
        # In a reduce-scatter, the names of tensors end in a rank, which means nothing to the user.
        self.warn(text.replace(f"{tensors.suffixes[0]} of shape", " of shape"))

    def limit_warm_up(self, element_size: int, phases: int) -> None:
        """Keep the warm-up below the bytes of plain training. Call it before the first step.

        phases: 1 if that sends gradients by reduce-scatter, and 2 for an all-reduce.
        """
        self._plain_bits = 8 * element_size * phases
        self._apply_plain_bits()

    def _apply_plain_bits(self) -> None:
        _, world = self.place
        if self._plain_bits is not None and world > 1:
            self.state.limit_warm_up(self._plain_bits * (world - 1) / world)

    # --- between steps ----------------------------------------------------------------------------

    def set_keep(self, keep: float | None) -> None:
        self._next_facts = self._next_facts.with_keep(keep)

    def set_learning_rate_ratio(self, ratio: float) -> None:
        self._next_facts = self._next_facts.with_learning_rate_ratio(ratio)

    # --- a step -----------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Take the facts of the step that begins."""
        self.buckets.facts = self._next_facts

    def vote(self) -> MethodVote:
        facts, group = self.buckets.facts, self._delay_group()
        described, negated = fingerprint(facts.describe(self.state.step))
        delays = group.delay_numbers(self.state.delays(facts.keep)) if group else []
        return MethodVote(self.shared.is_unchecked, described, negated, delays)

    def take_votes(self, joined: MethodVote, maximum: Maximum) -> ArgumentError | None:
        """Returns an error where ranks had other facts; alike on all of them."""
        if group := self._delay_group():
            self.led_delays = group.delays(joined.delays)
        if joined.facts == -joined.negated_facts:
            return self.shared.check(maximum) if joined.has_loaded else None
        return ArgumentError(
            self.compare_steps(maximum)
            or "ranks differ in keep or in learning_rate_ratio; this one has "
            f"{self.buckets.facts.describe(self.state.step)}"
        )

    def compare_steps(self, maximum: Maximum) -> str:
        """Return an error's text if the ranks' states have seen different numbers of steps."""
        return unequal_steps.find(self.state.step, maximum, unequal_steps.BY_SHARDING)

    def _delay_group(self) -> LocalGroup | None:
        """Return the group in which a rank knows the delays of some parameters only."""
        group = self.tensors.local_group
        return group if group and (group.first_rank_decides or self.tensors.omits_foreign) else None
