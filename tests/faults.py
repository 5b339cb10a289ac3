"""Injecting faults into a rank's communication. Only this module knows where to reach in.

``owner`` is what a front end has returned, such as a hook's state or an optimizer.
"""

import os
import socket
import struct
from datetime import timedelta

from gradwire.torch._comm.engine import Engine

from testbed.links import tcp_counters

ENVELOPE, HEADER, PAYLOAD = 4, 20, 48  #: a byte of each, in a message
_AGREEMENT = 32 + 16  # This is a header and the fingerprint of a new layout, not a gradient.
_PHASES = {"reduce_scatter": {1}, "all_gather": {2}, "all_reduce": {1, 3}}
_BYTE_COUNTS = struct.Struct("120xQQ")  # tcpi_bytes_acked and tcpi_bytes_received of tcp_info


def on_segment(patch, inspect):
    """Call ``inspect(peer, data)`` before a received segment is parsed. It may change the bytes.

    It replaces the function of an earlier call.
    """
    start = Engine.start

    def start_inspected(engine, *arguments):
        start(engine, *arguments)
        if engine.channel == 0:
            engine._multiplexer.set_inspector(lambda *segment: is_active() and inspect(*segment))

    def is_active():
        return Engine.start is start_inspected

    patch.setattr(Engine, "start", start_inspected)


def tamper(patch, operation, number, at):
    """Return a function that makes the number-th following exchange of an operation fail.

    One bit changes in byte ``at`` of that exchange's first message from rank 0.
    """
    left = {"count": 0}

    def damage(peer, data):
        begin, more = 0, peer == 0
        while more and left["count"]:
            length, more, message, phase = struct.unpack_from("<8xII12xIB", data, begin)
            if message == 0 and phase in _PHASES[operation] and length != _AGREEMENT:
                left["count"] -= 1
                if not left["count"]:
                    data[begin + at] ^= 4
            begin += 16 + length

    on_segment(patch, damage)
    return lambda: left.update(count=number)


def set_timeout(owner, seconds):
    """Shorten the time-out after the start, which may need a longer one."""
    peers_of(owner).timeout = timedelta(seconds=seconds)


def replace_exchanges(owner, function):
    """Make the communication thread call ``function()`` instead of starting an exchange."""
    _session(owner)._connected.host._exchange = lambda *_: function()


def peers_of(owner):
    return _session(owner)._connected.peers


def disconnect(owner):
    """Close all of a rank's connections without publishing a cause."""
    peers_of(owner).leave()


def break_connection(direction, work):
    """Call ``work()``, and shut down the socket that carried the most bytes "out" or "in"."""
    before, column = byte_counts(), direction == "in"
    work()
    after = byte_counts()
    busiest = max(after, key=lambda n: after[n][column] - before.get(n, (0, 0))[column])
    with socket.socket(fileno=os.dup(busiest)) as own:
        own.shutdown(socket.SHUT_RDWR)


def byte_counts():
    """The bytes that each of this process's TCP sockets has sent and received, by descriptor."""
    return tcp_counters(_BYTE_COUNTS)


def abort(owner, error):
    """Fail on this rank, which publishes the cause and disconnects."""
    _session(owner).abort(error)


def _session(owner):
    if hasattr(owner, "_collectives"):
        return owner._collectives.opened[0]
    return getattr(owner, "_reducer", owner)._session
