"""Send gradients through the plugin that the environment selects, and describe its sockets.

Prints JSON: the sockets of the connection, the bytes received on them over those of the messages,
and the seconds after which they give up on a silent host.
"""

import contextlib
import json
import os
import socket
import struct
from pathlib import Path

import numpy as np

from testbed.nccl.plugin import Plugin

BYTES_RECEIVED = struct.Struct("128xQ")  # in Linux's tcp_info


def connected_sockets():
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            found = socket.fromfd(int(descriptor), socket.AF_INET, socket.SOCK_STREAM)
            found.getpeername()
            found.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
            yield found


def main():
    plugin = Plugin(Path(f"libnccl-net-{os.environ['NCCL_NET_PLUGIN']}.so"))
    plugin.devices()
    sender, receiver = plugin.connect_to_itself()
    messages = np.random.default_rng(0).standard_normal((8, 2**16), np.float32)
    for message in messages:
        buffer = np.zeros_like(message)
        requests = [plugin.send(sender, message), plugin.receive(receiver, buffer)]
        while requests:
            requests = [request for request in requests if plugin.test(request) is None]
        assert buffer.tobytes() == message.tobytes()
    ends = list(connected_sockets())
    infos = [x.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_RECEIVED.size) for x in ends]
    idle, interval, probes = (
        ends[0].getsockopt(socket.IPPROTO_TCP, option)
        for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
    )
    found = {
        "sockets": len({frozenset([x.getsockname(), x.getpeername()]) for x in ends}),
        "size_fraction": sum(BYTES_RECEIVED.unpack(info)[0] for info in infos) / messages.nbytes,
        "timeout": idle + interval * probes,
    }
    print(json.dumps(found))


if __name__ == "__main__":
    main()
