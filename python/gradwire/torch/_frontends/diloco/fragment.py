"""Parameters that are synchronized together, with their global weights and error feedback."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._compat import values_of
from gradwire.torch._config.names import Names
from gradwire.torch._frontends.diloco.loads import Load, compare_loads
from gradwire.torch._frontends.diloco.sites import Sites
from gradwire.torch._frontends.diloco.start import Start
from gradwire.torch._frontends.masters.copies import Copies, assign
from gradwire.torch._layout import BucketTensor, Layout, dtype_name
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy import mapped
from gradwire.torch._packing import views


def partition(parameters: dict[str, Any], count: int) -> list[dict[str, Any]]:
    """Split into parts of similar size. Equal layers are dealt out in turn."""
    parts: list[dict[str, Any]] = [{} for _ in range(count)]
    sizes = [0] * count
    for name, parameter in sorted(parameters.items(), key=lambda item: -item[1].numel()):
        smallest = sizes.index(min(sizes))
        parts[smallest][name] = parameter
        sizes[smallest] += parameter.numel()
    return parts


class Fragment:
    """A round is ``begin``, then ``exchange`` on any thread, then ``finish``."""

    def __init__(self, index: int, parameters: dict[str, Any], names: Names, sites: Sites) -> None:
        self.index, self.parameters = index, parameters
        self.step = 0  #: after which the last round began
        self.weights = {name: _host_like(values_of(p)) for name, p in parameters.items()}
        self.gradients: dict[str, Any] = {}  #: this site's outer gradients, then their means
        self.sent: dict[str, Any] = {}  #: the local weights when an overlapped round began
        self.starts: dict[str, Start] = {}  #: of those written in this round or the one before
        self.loads: dict[str, Load] = {}  #: since the last round began
        #: The values written before the first step, until a round has made them global weights.
        self.first_writes: dict[str, Any] = {}
        self._written: dict[
            str, Any
        ] = {}  # this site's global weights for the round that has begun
        self._loaded: dict[str, Load] = {}  # the loads before it
        self._names, self._sites = names.where(parameters.__contains__), sites
        self._buckets: dict[Layout, Any] = {}
        for dtype in (torch.float32, torch.float64):
            if members := {n: w for n, w in self.weights.items() if w.dtype == dtype and w.numel()}:
                self._add_bucket(members, dtype)
        self.lossy: LossyReducer | None = None
        self.has_failed = False  #: in the last exchange, which leaves no valid residuals

    def _add_bucket(self, members: dict[str, Any], dtype: Any) -> None:
        rule_of = self._sites.options.rules.group_of
        tensors = [
            BucketTensor(tuple(weight.shape), rule_of(self.parameters[name]))
            for name, weight in members.items()
        ]
        layout = Layout(self.index, dtype_name(dtype), tuple(tensors), names=tuple(members))
        self._renew_bucket(layout)

    def _renew_bucket(self, layout: Layout) -> None:
        """Give a bucket new gradients, which take no memory until a round begins."""
        weights = [self.weights[name] for name in layout.names]
        memory = mapped.zero_bytes(sum(weight.nbytes for weight in weights))
        flat = self._buckets[layout] = torch.from_numpy(memory).view(weights[0].dtype)
        self.gradients.update(zip(layout.names, views(flat, weights), strict=True))

    def error_feedback(self) -> LossyReducer | None:
        """Make a state without residuals."""
        return self._sites.error_feedback(self._names)

    def begin(self, step: int, copies: dict[str, Copies], *, overlaps: bool) -> None:
        self.step, self.sent = step, {}
        self._loaded, self.loads = self.loads, {}
        starts = {name: start for name, start in self.starts.items() if start.is_written}
        self.starts = {n: start.after_round_began(copies[n][0]) for n, start in starts.items()}
        for name, gradient in self.gradients.items():
            local = copies[name][0].to("cpu", copy=overlaps)
            if overlaps:
                self.sent[name] = local
            if name in starts:
                start = starts[name].values.cpu()
                self._written[name] = self._with_further_bits(name, start, local.dtype)
            else:  # A 16-bit parameter started from the rounded global weight; that is no progress.
                start = self.weights[name].to(local.dtype).to(gradient.dtype)
            torch.sub(start, local, out=gradient)

    def exchange(self, where: str) -> None:
        self.has_failed = True
        written, loads, self._written, self._loaded = self._written, self._loaded, {}, {}
        with self._sites.guard(where):
            _check_finite(self.gradients, where)
            if self._sites.agree([where], self.weights.values(), flag=bool(written)):
                self._adopt(written, loads)
            self._sites.average(self._buckets, self.lossy)
        self.has_failed, self.first_writes = False, {}

    def _adopt(self, written: dict[str, Any], loads: dict[str, Load]) -> None:
        for name in compare_loads(self._sites, self.parameters, loads, written):
            if name not in written and name in self.gradients:  # This site had those values.
                values = loads[name].values
                self.gradients[name].add_(values).sub_(self.weights[name].to(values.dtype))
                written[name] = self._with_further_bits(name, values, values.dtype)
        self.take_writes(written)

    def take_writes(self, written: dict[str, Any]) -> None:
        """Set the global weights to the sites' means of these. All ranks call it."""
        names = self._sites.anywhere(self.weights, written)
        self._sites.take_means(self.weights, {n: written.get(n, self.weights[n]) for n in names})

    def keep(self, names: list[str], copies: dict[str, Copies], where: str) -> None:
        """Continue from the sites' means of these local weights. All ranks call it."""
        local = {name: copies[name][0] for name in names}
        own = {n: self._with_further_bits(n, x.cpu(), x.dtype) for n, x in local.items()}
        _check_finite(own, where)
        self._sites.take_means(self.weights, own)
        for name in names:
            assign(copies[name], self.weights[name])
            self.loads.pop(name, None)
            self.first_writes.pop(name, None)
            if (start := self.starts.pop(name, None)) and start.last is not None:
                self.starts[name] = start.after_round_began(local[name])._replace(is_written=True)

    def _with_further_bits(self, name: str, values: Any, dtype: Any) -> Any:
        """Take the global weights where they round to these values."""
        weight = self.weights[name]
        return torch.where(weight.to(dtype) == values, weight, values)

    def finish(
        self, outer_optimizer: Any, copies: dict[str, Copies], kept: Collection[str]
    ) -> None:
        """Step the global weights and continue from them, plus the progress since ``begin``.

        kept: parameters that stay as they are.
        """
        for name, gradient in self.gradients.items():
            self.weights[name].grad = None if name in kept else gradient
        outer_optimizer.step()
        for name, weight in self.weights.items():
            weight.grad, local, start = None, copies[name][0], self.starts.get(name)
            if name in kept or (name in self.loads and self.loads[name].changed is not None):
                continue  # If it was loaded during the round, the result is that of other weights.
            if (sent := self.sent.get(name)) is None:
                assign(copies[name], weight)
            else:
                assign(copies[name], self.gradients[name].copy_(local).sub_(sent).add_(weight))
            if start and start.values is not None:
                moved = weight if sent is None else start.values.cpu() - sent + weight
                start.values.copy_(moved.to(local.dtype))
        self.sent = {}
        with torch.inference_mode(False):  # The next round may run in either mode.
            for layout in self._buckets:
                self._renew_bucket(layout)


def _check_finite(tensors: dict[str, Any], where: str) -> None:
    for name, tensor in tensors.items():
        if not tensor.sum().isfinite():
            raise ArgumentError(f"{where}: parameter {name!r} is not finite")


def _host_like(values: Any) -> Any:
    dtype = torch.float64 if values.dtype == torch.float64 else torch.float32
    return torch.empty(values.shape, dtype=dtype, device="cpu")
