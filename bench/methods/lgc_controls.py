"""Controls for LGC: the same run, but with a network that has learned nothing."""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping

import numpy as np
import torch
from gradwire import _core
from gradwire.torch._compare.averaging import Traffic
from gradwire.torch._compare.gradients import Bucket
from gradwire.torch._compare.logical_ranks import LogicalRank
from gradwire.torch._compare.lossy import Lossy
from gradwire.torch._compare.replica import Replica
from gradwire.torch._config.spec import parse_spec
from gradwire.torch._extension import Extension

# These describe the stored form of a network (docs/spec/exchange-protocol.md, section 9.4).
_HALVINGS_OFFSET = 5
_WIDTHS_OFFSET = 6
_LINEAR_VERSION = 2


def zero_network(network: bytes) -> bytes:
    """Return a network with the same length of code, which decodes everything to zeros.

    Its other layers have width 1, which saves a third of a run's time.
    """
    halvings = network[_HALVINGS_OFFSET]
    code = struct.unpack_from(f"<{halvings + 1}H", network, _WIDTHS_OFFSET)[-1]
    widths = [1] * halvings + [code] + [1] * halvings
    kernels = [3] * halvings + [1] + [3] * halvings + [1]
    layers = zip([1, *widths], [*widths, 1], kernels, strict=True)
    weights = sum((inputs * kernel + 1) * outputs for inputs, outputs, kernel in layers)
    return network[:_WIDTHS_OFFSET] + struct.pack(f"<{len(widths)}H", *widths) + bytes(4 * weights)


def constant_network() -> bytes:
    """Return a linear network of width 1 whose code is all ones, and whose decoder repeats it."""
    halving, code, doubling, output = [0, 0, 0, 0], [0, 1], [0, 1, 1, 0], [1, 0]
    header = struct.pack("<4sBB5H", b"GWLN", _LINEAR_VERSION, 2, *[1] * 5)
    return header + np.array(2 * halving + code + 2 * doubling + output, "<f4").tobytes()


#: Each control makes its network from the spec's randomly initialized one.
CONTROLS: dict[str, Callable[[bytes], bytes]] = {
    "untrained": lambda initial: initial,
    "zero_decoder": zero_network,
    "constant": lambda _: constant_network(),
}


class _GivenNetwork(Extension):
    def __init__(self, state: _core.LossyState, rank: LogicalRank, network: bytes) -> None:
        self._state, self._rank, self._network = state, rank, network

    def end_step(
        self, parameters: Mapping[str, torch.Tensor], *, applied: bool, is_active: bool
    ) -> int:
        if self._state.wants_network:
            self._rank.broadcast(torch.frombuffer(bytearray(self._network), dtype=torch.uint8))
            self._state.set_network(self._network)
        return 0


class LgcControl(Lossy):
    """It gives the ranks the control's network in the step where they would get the trained one.

    `learn=0` would be no fair control, because it also drops the steps that send uncoded values.
    """

    def __init__(self, replica: Replica, ranks: int, spec: str, control: str) -> None:
        super().__init__(parse_spec(spec), ranks, [replica], set())
        network = CONTROLS[control](_core.lgc_trained_network(self.states[0]))
        for reducer, rank in zip(self.reducers, self._ranks.members, strict=True):
            reducer.means.extension = _GivenNetwork(reducer.means.state, rank, network)

    def _average(self, bucket: Bucket) -> Traffic:
        traffic = super()._average(bucket)
        if not self.states[0].network:  # This skips the training, whose result would be unused.
            _core.lgc_load_training(self.states[0], np.empty(0, np.uint8))
        return traffic
