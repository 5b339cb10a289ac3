"""Methods that are tested and keep their names, but that simpler ones have matched or beaten.

``lgc`` and ``sgc`` need work in Python between steps, which they add to a lossy state as an
``Extension``. ``mpd`` masks a model's layers and is independent of the session.
"""

from __future__ import annotations

from gradwire import _core
from gradwire.torch._comm.peers import Peers
from gradwire.torch._experimental.lgc.learning import Learning
from gradwire.torch._experimental.sgc import ReplicaAveraging
from gradwire.torch._extension import Extension


def extension_for(state: _core.LossyState, peers: Peers) -> Extension:
    """Return what a state's method does between steps, which for most methods is nothing."""
    if state.wants_samples or state.network:
        return Learning(state, peers)
    return ReplicaAveraging(state, peers) if state.resync_interval else Extension()
