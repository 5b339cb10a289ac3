"""Saves the training of LGC's network, and gives the trained network to every rank.

The C++ state trains on rank 0. By itself it would send the network in the next step, and only to
the ranks that code. But under ``local_group`` every rank has to report and save it.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch

from gradwire import _core
from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch._comm.ranks import Ranks
from gradwire.torch._extension import Extension
from gradwire.torch._lgc.migration import migrated


class Learning(Extension):
    def __init__(self, state: _core.LossyState, peers: Ranks) -> None:
        self._state = state
        self._peers = peers
        self._is_overdue = False
        _core.lgc_save_training_separately(state)

    def save(self) -> bytes:
        """Return rank 0's training state, which is empty once there is a network."""
        return _core.lgc_save_training(self._state)

    def saved_bound(self) -> int:
        """The size of the largest network that the method learns, with either decoder."""
        return _core.lgc_largest_network_size()

    def load(self, state: bytes) -> None:
        """Go on with a training of rank 0's; other ranks ignore it."""
        # If a checkpoint from after the learning steps has no network, the next exchange sends it.
        self._is_overdue = self._state.wants_network and self._state.step > 0
        if state and self._peers.rank == 0 and self._state.wants_samples:
            try:
                _core.lgc_load_training(self._state, np.frombuffer(migrated(state), np.uint8))
            except GradwireError as error:
                raise ArgumentError(f"training state: {error}") from error

    def end_step(
        self, parameters: Mapping[str, torch.Tensor], *, applied: bool, is_active: bool
    ) -> int:
        """Give all ranks the network after the last learning step."""
        if applied and self._state.wants_network and not self._is_overdue:
            network = bytearray(_core.lgc_trained_network(self._state))
            self._peers.broadcast(torch.frombuffer(network, dtype=torch.uint8))
            self._peers.take_wait_s()
            self._state.set_network(bytes(network))
        return 0
