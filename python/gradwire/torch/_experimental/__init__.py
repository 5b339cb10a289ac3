"""Methods that are tested and keep their names, but that simpler ones have matched or beaten.

``sgc`` needs work in Python between steps, which it adds to a lossy state as an ``Extension``.
``mpd`` masks a model's layers and is independent of the session.
"""

from __future__ import annotations

from gradwire import _core
from gradwire.torch._comm.ranks import Ranks
from gradwire.torch._experimental.sgc import ReplicaAveraging
from gradwire.torch._extension import Extension


def extension_for(state: _core.LossyState, peers: Ranks) -> Extension:
    """Return what a state's method does between steps, which for most methods is nothing."""
    return ReplicaAveraging(state, peers) if state.resync_interval else Extension()
