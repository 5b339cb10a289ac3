"""A proxy that relays a host's connections to one peer, as the sidecar of a service mesh does.

Run it with the peer's address in the host's own network namespace. It prints a line when it is
ready. The host's TCP then sees only a loopback connection, which acknowledges everything at once.
"""

import contextlib
import socket
import struct
import subprocess
import sys
import threading

#: Netfilter's socket option gives the address that a redirected connection was meant for.
_SO_ORIGINAL_DST = 80
#: The proxy marks its own connections, so that they are not redirected too.
_MARK = 7


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 18):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def _relay(inner: socket.socket, peer: str) -> None:
    (port,) = struct.unpack_from("!2xH", inner.getsockopt(socket.SOL_IP, _SO_ORIGINAL_DST, 16))
    with inner, socket.socket() as outer:
        outer.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, _MARK)
        if outer.connect_ex((peer, port)):
            return
        for end in (inner, outer):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        replies = threading.Thread(target=_copy, args=(outer, inner))
        replies.start()
        _copy(inner, outer)
        replies.join()


def main(peer: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        rule = f"ip daddr {peer} meta l4proto tcp meta mark != {_MARK} redirect to :{port}"
        chain = f"chain output {{ type nat hook output priority -100; {rule}; }}"
        subprocess.run(["nft", f"table ip sidecar {{ {chain}; }}"], check=True)
        print("ready", flush=True)
        while True:
            threading.Thread(target=_relay, args=(server.accept()[0], peer)).start()


if __name__ == "__main__":
    main(sys.argv[1])
