"""Messages whose bytes change on the way.

In: which exchange, which byte. Out: one wrong bit in what this rank receives.
Assumes: PyTorch with torch.distributed; messages that fit a segment.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Any

from gradwire.torch._comm.connections import Connections

ENVELOPE, HEADER, PAYLOAD = 4, 20, 48  #: a byte of each, in a message
_AGREEMENT = 32 + 16  # a header and the fingerprint of a new layout, which is no gradient
_PHASES = {"reduce_scatter": {1}, "all_gather": {2}, "all_reduce": {1, 3}}


def tamper(patch: Any, way: str, number: int, at: int) -> Callable[[], None]:
    """From the call of what is returned on, the number-th exchange of a way is damaged once.

    It is the first message from rank 0 that gets a wrong bit, in byte ``at``.
    """
    left = {"count": 0}
    received = Connections._received

    def tampering(self: Any, peer: int, data: Any) -> None:
        begin, more = 0, (peer, self._tag) == (0, 0)
        while more and left["count"]:
            length, more, message, phase = struct.unpack_from("<8xII12xIB", data, begin)
            if message == 0 and phase in _PHASES[way] and length != _AGREEMENT:
                left["count"] -= 1
                if not left["count"]:
                    data[begin + at] ^= 4
            begin += 16 + length
        received(self, peer, data)

    patch.setattr(Connections, "_received", tampering)
    return lambda: left.update(count=number)
