"""The tensors of a lossy method: their names and shapes, and which rank of a node codes each."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import numpy as np
import torch

from gradwire import _core
from gradwire.torch._comm.ranks import Ranks
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._layout import Layout, Shape, dtype_name, memory_shape, slices
from gradwire.torch._lossy.local_group import LocalGroup

CODED = {"float32", "bfloat16", "float16"}  #: dtypes of a layout that lossy methods take
Shapes = Mapping[str, Shape]
Described = tuple[str, Shape, bool]  #: a name, a shape, and whether a rule exempts the tensor


def name_suffixes(world: int, scatters: bool) -> list[str]:
    """In a reduce-scatter, each rank's part of a parameter is a tensor of its own."""
    return [f"@{rank}" for rank in range(world)] if scatters else [""]


class Tensors:
    def __init__(
        self,
        state: _core.LossyState,
        options: Options,
        peers: Ranks,
        names: Names,
        shapes: Shapes | None,
        scatters: bool,
    ) -> None:
        """shapes: of what is exchanged, if that is not the whole parameter."""
        self._state = state
        self._nodes = peers.nodes
        self._parameter_count = len(names)
        self.suffixes = name_suffixes(peers.world, scatters)
        self.rules_only_exempt = options.rules.only_exempt()
        #: A rank has no arrays for what others of its node code. In a scatter, all code everything.
        self.omits_foreign = options.is_hierarchical and not scatters
        self.position = peers.nodes.position  #: of this rank in its node
        parameters = names.parameters()
        if shapes is None:
            shapes = {
                name: memory_shape(tuple(p.shape), p.stride())
                for name, p in parameters.items()
                if dtype_name(p.dtype) in CODED
            }
        self.parameter_shapes = dict(shapes)
        self.parameter_names = sorted(shapes)
        self._tensors = {
            name + suffix: (shape, self.exempts(options.rules.group_of(parameters[name])))
            for suffix in self.suffixes
            for name, shape in shapes.items()
        }
        self._frozen = {
            name + suffix
            for name, parameter in parameters.items()
            for suffix in self.suffixes
            if not parameter.requires_grad
        }
        sizes = {name: math.prod(shape) for name, shape in self.shapes().items()}
        trained = {name: sizes[name] for name in self.trained()}
        self.trained_elements = sum(trained.values())
        self.local_group: LocalGroup | None = None
        may_slice = not (scatters or options.keeps_tensors_whole)
        if options.is_hierarchical:
            self.local_group = LocalGroup(
                peers,
                [trained, {name: size for name, size in sizes.items() if name not in trained}],
                state.spans_model,
                options.shares_residuals,
                lambda name, count: may_slice and state.can_slice(self.describe(name), count),
            )

    def describe(self, name: str) -> Described:
        return (name, *self._tensors[name])

    def shapes(self) -> dict[str, Shape]:
        return {name: shape for name, (shape, _) in self._tensors.items()}

    def exempts(self, rule_group: int) -> bool:
        return rule_group > 0 and self.rules_only_exempt

    def is_lossless(self, name: str) -> bool:
        """Tell whether the next step sends a tensor without compressing it."""
        return self._state.is_lossless(self.describe(name))

    def plan(self) -> dict[str, str]:
        """Return the spec that each parameter has in the next step."""
        specs = dict(self._state.plan())
        if omitted := list(filter(self.is_omitted, specs.keys() & self._tensors.keys())):
            # This rank's state takes them for exact tensors, so an empty one tells their specs.
            complete = _core.LossyState(self._state.spec, self._nodes.index, self._nodes.count)
            for name in omitted:
                if not self._state.would_drift(name):
                    complete.add_tensor(self.describe(name))
            specs.update(complete.plan())
        return {
            name.removesuffix(self.suffixes[0]): spec
            for name, spec in specs.items()
            if name.endswith(self.suffixes[0])
        }

    # --- which of them have state -----------------------------------------------------------------

    def trained(self) -> list[str]:
        """Tensors that stand in for parameters have no ``requires_grad``, and are all trained."""
        return [name for name in self._tensors if name not in self._frozen] or list(self._tensors)

    def note_trained(self, names: Iterable[str]) -> None:
        self._frozen.difference_update(names)

    def note_reduced(self, count: int) -> None:
        """DDP goes on reducing the parameters that were frozen after it had wrapped the model."""
        if count > self._parameter_count - len(self._frozen):
            self._frozen.clear()

    def writable_array(self, name: str, kind: _core.LossyArray) -> np.ndarray:
        """A flat view, valid until the next step; empty if the tensor has no such array."""
        shape, is_exact = self._tensors[name]
        if (rows := self.sliced_rows().get(name)) is not None:
            shape = (rows[1], *shape[1:])
        self._state.add_tensor((name, shape, is_exact))
        return self._state.writable_array(name, kind)

    # --- which rank codes them --------------------------------------------------------------------

    def codes(self, name: str) -> bool:
        """Tell whether this rank keeps the state of this tensor, or of a slice of it."""
        group = self.local_group
        return (group is None or group.codes(name, self._nodes.position)) and name in self._tensors

    def codes_like(self, rank: int) -> bool:
        """Tell whether another rank keeps the state of the same tensors as this one."""
        position = self._nodes.position
        peers = (ranks[position : position + 1] for ranks in self._nodes.members)
        return self.local_group is None or any(rank in ranks for ranks in peers)

    def state_bytes(self) -> int:
        """Return the most that this rank's residuals and momenta take, if it has no slices."""
        state = self._state
        return sum(
            4 * math.prod(shape) * (state.has_momentum(name) + (not self.is_lossless(name)))
            for name, shape, _ in map(self.describe, filter(self.codes, self.trained()))
        )

    def is_omitted(self, name: str) -> bool:
        """The state takes such a tensor for an exact one, which has no arrays."""
        group = self.local_group if self.omits_foreign else None
        return group is not None and not group.codes(name, self._nodes.position)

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
