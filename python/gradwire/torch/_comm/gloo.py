"""What Gloo's interface lacks: ending the waits on a group, and keeping its connections alive.

A group is a ``ProcessGroup`` or a ``ProcessGroupGloo``, whose declared type lacks ``recv``.
"""

from __future__ import annotations

import contextlib
import weakref
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from gradwire.torch._comm.latch import Latch

KEEP_ALIVE_S = 25  #: The most impatient NATs forget a connection after 30 s.
_UNUSED_TAG = 840  # Gloo picks its network interface by tag, modulo up to _INTERFACES.
_INTERFACES = 8


def is_connected(gloo: Any, peer: int, interface: int = 0) -> bool:
    """Probe a connection with a receive that is never matched, which Gloo announces to the peer."""
    try:
        gloo.recv([torch.empty(1, device="cpu")], peer, _UNUSED_TAG + interface)
    except RuntimeError:
        return False
    return True


def is_intact(gloo: Any) -> bool:
    """Tell whether all connections of a Gloo group are open."""
    return all(is_connected(gloo, peer) for peer in range(gloo.size()) if peer != gloo.rank())


def abort_gloo(gloo: Any) -> None:
    """Make all waits on a Gloo group fail, here and on the peers.

    Gloo's own ``abort`` does nothing. Its only way to that end is a receive that expires.
    """
    buffer = torch.empty(1, device="cpu")
    for peer in set(range(gloo.size())) - {gloo.rank()}:
        for tag in range(_UNUSED_TAG, _UNUSED_TAG + _INTERFACES):
            with contextlib.suppress(RuntimeError):
                gloo.recv([buffer], peer, tag).wait(timedelta(milliseconds=1))


def keep_alive(
    gloo: weakref.ref[dist.ProcessGroupGloo],
    peers: list[int],
    interfaces: int,
    interval_s: float,
    stop: Latch,
) -> None:
    """Send a few bytes to each peer now and then, since Gloo turns on no TCP keep-alives."""
    while not stop.wait(interval_s) and (group := gloo()) is not None:
        for peer in peers:
            for interface in range(interfaces):
                is_connected(group, peer, interface)
        del group
