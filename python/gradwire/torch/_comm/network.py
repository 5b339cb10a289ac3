"""Finding addresses at which the ranks of a group reach each other.

Of two ranks, Gloo has the one with the higher address connect. That direction must therefore be
open. Where the other is not, the transport opens all its sockets in Gloo's direction too.
"""

from __future__ import annotations

import contextlib
import ipaddress
import itertools
import logging
import os
import secrets
import socket
import time
from collections import deque
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch.distributed as dist

from gradwire import _core
from gradwire.errors import ArgumentError, GradwireError, TransportError
from gradwire.torch import _compat
from gradwire.torch._comm import gloo, threads
from gradwire.torch._comm.descriptors import descriptor_shortage
from gradwire.torch._comm.encryption import gloo_uses_tls
from gradwire.torch._comm.store import gather

_REACH_S = 4.0  # TCP repeats a lost request to connect after 1 and 3 s.
_OPTIONAL_REACH_S = 1.0  # A host that is slower than this only costs two more sockets.
_OUTAGE_S = 930.0  # An open connection survives this long with Linux's default settings.
_NO_ROUTE_S = 15.0  # Gloo makes four attempts, and ARP ends each after 3 s.
_PROBES_AT_ONCE = 16
_TLS_FILES = ("PKEY", "CERT", "CA_FILE", "CA_PATH")
_logger = logging.getLogger("gradwire.torch")


class Member(NamedTuple):
    name: str  #: of the rank and its host
    identity: str  #: equal for processes that can reach each other by loopback
    address: str  #: on which it would listen if it knew of no other hosts
    job_rank: int


class Network(NamedTuple):
    interface: _core.InterfaceChoice
    tcp: _core.TcpGroup
    devices: list[dist.ProcessGroupGloo.Device]


class _Fault(NamedTuple):
    text: str
    is_final: bool = True  #: Another attempt at the same addresses is pointless.
    is_tolerated: bool = False  #: The job can go on without these connections.


class PartialNetworkError(TransportError):
    """All ranks raise it if two cannot or must not connect, and the connections were optional."""


def preferred_interface(store: dist.Store, remote: Sequence[str] = ()) -> _core.InterfaceChoice:
    host = _compat.store_host(store) or os.environ.get("MASTER_ADDR", "")
    return _core.choose_interface(host, remote)


def make_devices(choice: _core.InterfaceChoice) -> list[dist.ProcessGroupGloo.Device]:
    """Create Gloo's devices, each with a thread for I/O and an address that it listens on."""
    if not choice.is_named:
        return [_compat.gloo_device(hostname=choice.address)]
    return [_compat.gloo_device(interface=name) for name in choice.interface.split(",") if name]


def describe_interface(choice: _core.InterfaceChoice) -> str:
    return f"{choice.address or 'an address'} ({choice.interface or 'no name'}, {choice.reason})"


class NetworkSearch:
    """All ranks try the preferred interfaces and Gloo's in turn, and reach the same verdict."""

    def __init__(
        self,
        store: dist.Store,
        members: list[Member],
        rank: int,
        timeout: timedelta,
        is_new: bool,
        is_optional: bool,
    ) -> None:
        """is_new: the ranks have no process group yet, which would outlast a missing route.

        is_optional: the job can run without these connections, so it waits only briefly for them.
        """
        self._is_optional = is_optional
        self._store, self._members, self._rank, self._timeout = store, members, rank, timeout
        self._is_new, self._began, self._attempt = is_new, time.monotonic(), 0
        self.remote = [r for r, m in enumerate(members) if m.identity != members[rank].identity]

    def run(self) -> Network:
        """Raises TransportError with the fault of the preferred interfaces, or RuntimeError."""
        addresses = [self._members[peer].address for peer in self.remote]
        rules: deque[Callable[[], _core.InterfaceChoice]] = deque(
            [partial(preferred_interface, self._store, addresses), _core.gloo_interface]
        )
        first, is_tolerated = "", False
        while rules:
            result = self._try(rule := rules.popleft())
            if isinstance(result, Network):
                if first and self._rank == 0:
                    _logger.warning("connected at %s", describe_interface(result.interface))
                return result
            if not first and self._rank == 0:
                _logger.warning("%s; trying again, also at Gloo's addresses", result.text)
            first = first or result.text
            is_tolerated |= result.is_tolerated
            if not result.is_final:
                rules.append(rule)
                time.sleep(_REACH_S / 4)
        raise (PartialNetworkError if is_tolerated else TransportError)(first)

    def _try(self, rule: Callable[[], _core.InterfaceChoice]) -> Network | _Fault:
        self._attempt += 1
        own: str | tuple[str, int]
        try:
            network = self._listen(rule())
            own = network.interface.address, network.tcp.port
        except (GradwireError, RuntimeError) as error:
            own = f"{self._members[self._rank].name}: {error}".splitlines()[0]
        listeners = self._gather("listening", own)
        if errors := [each for each in listeners if isinstance(each, str)]:
            return _Fault(errors[0])
        families = {
            ":" in host: f"{m.name} at {host}"
            for m, (host, _) in zip(self._members, listeners, strict=True)
        }
        if len(families) > 1:
            return _Fault(f"{families[False]} uses IPv4, but {families[True]} uses IPv6")
        network.tcp.set_peers([(host, port) for host, port in listeners])
        if not self.remote:
            return network
        reports = self._gather("probing", self._probe(listeners, network.interface))
        if faults := [_Fault(*fault) for fault, _ in reports if fault]:
            return max(faults, key=lambda fault: fault.is_final)
        for sender, (_, unreachable) in enumerate(reports):
            for receiver in unreachable:
                network.tcp.reverse(sender, receiver)
        return network

    def _gather(self, stage: str, value: object) -> list[Any]:
        stage = f"{stage} in attempt {self._attempt}"
        return gather(self._store, stage, self._rank, len(self._members), value, self._timeout)

    def _listen(self, choice: _core.InterfaceChoice) -> Network:
        """The transport uses TLS if Gloo does, and with the same files."""
        if not choice.address:
            raise ArgumentError(f"{choice.reason}: {choice.interface} has no address")
        secret = bytes.fromhex(
            self._store.compare_set("secret", "", secrets.token_hex(16)).decode()
        )
        files = [os.environ.get(f"GLOO_DEVICE_TRANSPORT_TCP_TLS_{name}", "") for name in _TLS_FILES]
        tls = files if gloo_uses_tls() else None
        world, job_ranks = len(self._members), [member.job_rank for member in self._members]
        # The transport comes first, because it raises the limit on open files.
        tcp = _core.TcpGroup(
            self._rank, job_ranks, choice.address, list(secret), gloo.KEEP_ALIVE_S, tls
        )
        # Gloo aborts if it cannot accept a connection, and the backend adds a second Gloo group.
        if shortage := descriptor_shortage(3 * world if self._is_new else world):
            raise TransportError(shortage)
        return Network(choice, tcp, make_devices(choice))

    def _probe(
        self, listeners: list[tuple[str, int]], own: _core.InterfaceChoice
    ) -> tuple[_Fault | None, list[int]]:
        """Return what would stop Gloo, and the ranks that must connect to this one instead."""
        order = [(ipaddress.ip_address(host).packed, port) for host, port in listeners]
        hosts: dict[tuple[str, bool], list[int]] = {}
        for peer in self.remote:
            hosts.setdefault((listeners[peer][0], order[peer] < order[self._rank]), []).append(peer)
        workers = [threads.Worker("gradwire-probe") for _ in range(_PROBES_AT_ONCE)]
        dials = [
            worker.submit(_dial, *listeners[peers[0]], own.address, is_needed)
            for ((_, is_needed), peers), worker in zip(hosts.items(), itertools.cycle(workers))
        ]
        for worker in workers:
            worker.close()
        unreachable = []
        for ((host, is_needed), peers), dial in zip(hosts.items(), dials, strict=True):
            if (error := dial.exception()) is None:
                continue
            if is_needed:
                name, other = self._members[self._rank].name, self._members[peers[0]].name
                target = f"{other} at {host} port {listeners[peers[0]][1]}"
                text = f"{name}: cannot reach {target} from {describe_interface(own)}: {error}"
                is_final = time.monotonic() - self._began >= self._patience_s(error)
                return _Fault(text, is_final, self._is_optional), []
            unreachable += peers
        return None, unreachable

    def _patience_s(self, error: BaseException) -> float:
        if isinstance(error, ConnectionRefusedError):
            return 0.0
        is_brief = self._is_optional or (self._is_new and not isinstance(error, TimeoutError))
        return min(_NO_ROUTE_S if is_brief else _OUTAGE_S, self._timeout.total_seconds())


def _dial(host: str, port: int, own_address: str, is_needed: bool) -> None:
    if ipaddress.ip_address(host).is_loopback:
        if is_needed:  # Containers can share a network although they look like different hosts.
            with contextlib.suppress(OSError), socket.create_connection((host, port), _REACH_S):
                return
        raise ConnectionRefusedError("that is a loopback address")
    if "%" in host:  # A link-local address needs the name of this host's interface.
        host = f"{host.partition('%')[0]}%{own_address.partition('%')[2]}"
    socket.create_connection((host, port), _REACH_S if is_needed else _OPTIONAL_REACH_S).close()
