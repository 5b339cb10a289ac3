"""Connecting the ranks of a group through the store of the user's process group.

They get a private Gloo group for small collectives, and gradwire's own transport for exchanges.
PyTorch's ``new_group`` is avoided: it needs all ranks of the job or equal group histories, sorts
the ranks, and changes the names of the groups that the user creates later.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import secrets
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import torch.distributed as dist

from gradwire import _core
from gradwire.errors import ArgumentError, GradwireError, TransportError
from gradwire.torch import _compat
from gradwire.torch._comm import gloo

JOIN_S = 2.0  #: for a thread that has been told to end
STORE_S = 3.0  #: a store ignores its own time-out while the rank that hosts it is stalled
_REACH_S = 4.0  # TCP repeats a lost request to connect after 1 and 3 s
_TLS_FILES = ("PKEY", "CERT", "CA_FILE", "CA_PATH")
_FAILED = "connecting the ranks over Gloo failed"
_ADVICE = (
    "Set GLOO_SOCKET_IFNAME to a network interface that all hosts can reach, and let their "
    "firewalls accept TCP connections from each other on all ports"
)
_Result = TypeVar("_Result")


class NewGroup:
    """Stands for a process group that is under construction and not yet known to PyTorch."""

    def __init__(self, store: Any, rank: int, size: int, job_ranks: Sequence[int] = ()) -> None:
        """job_ranks: the members' numbers in the job, unless the group is the whole job."""
        self.store, self._rank, self._size = store, rank, size
        self.job_ranks = list(job_ranks or range(size))

    def rank(self) -> int:
        return self._rank

    def size(self) -> int:
        return self._size


def user_group(group: Any) -> Any:
    """Resolve the ``group`` argument. Raises ArgumentError."""
    if isinstance(group, NewGroup):
        return group
    if not dist.is_initialized():
        raise ArgumentError("torch.distributed is not set up; call init_process_group first")
    if dist.get_rank(group) < 0:
        raise ArgumentError(f"group: rank {dist.get_rank()} is not a member of this process group")
    return dist.group.WORLD if group is None else group


def job_ranks(group: Any) -> list[int]:
    """The members' numbers in the job, by which errors name them."""
    if isinstance(group, NewGroup):
        return group.job_ranks
    return list(dist.get_process_group_ranks(group))


class Connected(NamedTuple):
    backend: dist.ProcessGroupGloo
    tcp: _core.TcpGroup
    store: dist.Store  #: with keys of this group alone
    interface: _core.InterfaceChoice
    remote: list[int]  #: the ranks on other hosts


def connect(parent: Any, timeout: timedelta) -> Connected:
    """Connect the ranks of ``parent``, in their order. Raises TransportError or ArgumentError."""

    def create() -> Connected:
        _do_not_preempt()
        store, members = _meet(parent, timeout.total_seconds())
        return _connect_members(store, members, parent.rank(), timeout)

    try:
        return within(timeout.total_seconds() + STORE_S, create)
    except GradwireError:
        raise
    except (RuntimeError, TimeoutError) as error:
        raise TransportError(f"{_FAILED}: {first_line(error)}. {_ADVICE}") from error


def make_devices(choice: _core.InterfaceChoice) -> list[dist.ProcessGroupGloo.Device]:
    """Create Gloo's devices, each with a thread for I/O and an address that it listens on."""
    if not choice.is_named:
        return [_compat.gloo_device(hostname=choice.address)]
    return [_compat.gloo_device(interface=name) for name in choice.interface.split(",")]


def describe_interface(choice: _core.InterfaceChoice) -> str:
    return f"{choice.address or 'an address'} ({choice.interface or 'no name'}, {choice.reason})"


def decline(parent: Any) -> None:
    """Take the place of ``connect`` under GRADWIRE_DISABLE, so that no enabled rank waits."""

    def announce() -> None:
        store = _shared_store(parent)
        _post(store, _disabled_key(store, parent.rank()), str(job_ranks(parent)[parent.rank()]))

    with contextlib.suppress(RuntimeError, TimeoutError, KeyError):
        within(STORE_S, announce)


def within(seconds: float, call: Callable[[], _Result]) -> _Result:
    """Make a call that may block for ever on a thread of its own. Raises TimeoutError."""
    results: list[_Result] = []
    errors: list[Exception] = []

    def run() -> None:
        try:
            results.append(call())
        except Exception as error:
            errors.append(error)

    thread = threading.Thread(target=run, name="gradwire-call", daemon=True)
    thread.start()
    thread.join(seconds)
    if results:
        return results.pop()
    raise errors.pop() if errors else TimeoutError(f"no answer within {seconds:g} s")


def first_line(error: BaseException) -> str:
    """The message of a PyTorch error without its C++ stack trace."""
    return str(error).partition("\n")[0].strip()


def _do_not_preempt() -> None:
    """Keep the threads that this thread starts from preempting others when they wake up.

    Gloo's event loop spins while a sender holds the connection's lock. If it has preempted that
    sender, it wastes the rest of its time slice.
    """
    with contextlib.suppress(AttributeError, OSError):  # Linux only
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


# --- meeting in the store -------------------------------------------------------------------------


class _Member(NamedTuple):
    name: str  #: of the host; in a roster that has been read, with the rank in front
    identity: str  #: equal for processes that can reach each other by loopback
    address: str  #: on which it would listen if it knew of no other hosts


def _meet(parent: Any, seconds: float) -> tuple[dist.Store, list[_Member]]:
    """Wait for all ranks. Returns a new part of the store and what each rank has said of itself.

    A launcher's store outlives restarts, so it may hold meetings that some rank never reached.
    Rank 0 therefore numbers the meetings, and the others follow it to the latest.
    """
    shared, rank, world = _shared_store(parent), parent.rank(), parent.size()
    disabled = _disabled_key(shared, rank)
    own = json.dumps(_Member(socket.gethostname(), _host_identity(), _interface(shared).address))
    if rank == 0:
        shared.add("meetings", 1)
    seen, store, entries = 0, None, list[str]()
    for _ in _polls(seconds):
        if store is not None and rank > 0 and (roster := _peek(store, "roster")):
            return store, _members(roster, parent)
        if (latest := shared.add("meetings", 0)) != seen:
            seen, store = latest, dist.PrefixStore(str(latest), shared)
            if _peek(store, "roster") is None:
                _post(store, f"rank/{rank}", own)
            else:
                store = None
        while store is not None and rank == 0 and (entry := _peek(store, f"rank/{len(entries)}")):
            entries.append(entry)
            if len(entries) == world:
                _post(store, "roster", roster := f"[{','.join(entries)}]")
                return store, _members(roster, parent)
        if (other := _peek(shared, disabled)) is not None:
            raise ArgumentError(f"GRADWIRE_DISABLE is set on rank {other}; set it on all or none")
    absent = (r for r in range(world) if store is None or _peek(store, f"rank/{r}") is None)
    raise TransportError(
        f"rank {job_ranks(parent)[next(absent, 0)]} did not join within {seconds:g} s; every rank "
        "of the group must make the same gradwire call at the same point"
    )


def _members(roster: str, parent: Any) -> list[_Member]:
    entries = zip(json.loads(roster), job_ranks(parent), strict=True)
    return [_Member(f"rank {r} on {n}", host, address) for (n, host, address), r in entries]


def _host_identity() -> str:
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {Path('/proc/self/ns/net').readlink()}"
    except OSError:
        return socket.gethostname()


def _shared_store(parent: Any) -> dist.Store:
    """PyTorch 2.6 to 2.9 give all groups that are split off together the same keys."""
    base = parent.store if isinstance(parent, NewGroup) else _compat.group_store(parent)
    ranks, prefix = job_ranks(parent), f"gradwire/{parent.size()}"
    if ranks != list(range(len(ranks))):
        prefix += "-" + hashlib.sha256(repr(ranks).encode()).hexdigest()[:32]
    return dist.PrefixStore(prefix, base)


def _disabled_key(store: dist.Store, rank: int) -> str:
    """Count this call of a rank. Disabled ranks wait for nobody, so they cannot follow rank 0."""
    return f"disabled/{store.add(f'calls/{rank}', 1)}"


def _post(store: dist.Store, key: str, text: str) -> None:
    store.set(key, text)
    store.add(f"{key}/is_set", 1)


def _peek(store: dist.Store, key: str) -> str | None:
    return str(store.get(key).decode()) if store.add(f"{key}/is_set", 0) else None


def _polls(seconds: float) -> Iterator[None]:
    """Yield at growing intervals, until ``seconds`` have passed."""
    began = time.monotonic()
    while True:
        elapsed = time.monotonic() - began
        yield
        if elapsed > seconds:
            return
        time.sleep(min(0.002 + elapsed / 10, 0.25))


# --- connecting -----------------------------------------------------------------------------------


def _interface(store: dist.Store, remote: Sequence[str] = ()) -> _core.InterfaceChoice:
    host = _compat.store_host(store) or os.environ.get("MASTER_ADDR", "")
    return _core.choose_interface(host, remote)


def _listen(store: dist.Store, rank: int, world: int, address: str) -> _core.TcpGroup:
    """Open the transport's port. It uses TLS if Gloo does, and with the same files."""
    secret = bytes.fromhex(store.compare_set("secret", "", secrets.token_hex(16)).decode())
    files = [os.environ.get(f"GLOO_DEVICE_TRANSPORT_TCP_TLS_{name}", "") for name in _TLS_FILES]
    tls = files if os.environ.get("GLOO_DEVICE_TRANSPORT") == "TCP_TLS" else None
    return _core.TcpGroup(rank, world, address, list(secret), gloo.KEEP_ALIVE_S, tls)


def _connect_members(
    store: dist.Store, members: list[_Member], rank: int, timeout: timedelta
) -> Connected:
    """All ranks succeed, or all raise the error of a rank that has failed."""
    world = len(members)
    remote = [r for r, member in enumerate(members) if member.identity != members[rank].identity]
    try:
        choice = _interface(store, [members[peer].address for peer in remote])
        devices = make_devices(choice)
        tcp = _listen(store, rank, world, choice.address)
        store.set(f"listener/{rank}", json.dumps([choice.address, tcp.port, choice.is_loopback]))
        # Gloo would wait for a rank without a device, and meanwhile block the store.
        _await_all(store, "listening", world, timeout)
        texts = store.multi_get([f"listener/{peer}" for peer in range(world)])
        listeners = [json.loads(text) for text in texts]
        tcp.set_peers([(host, port) for host, port, _ in listeners])
        others = {members[peer].name: listeners[peer] for peer in remote}
        backend = _await_backend(
            partial(_compat.gloo_backend, store, rank, world, timeout, devices, 2 * len(devices)),
            lambda: _unreachable(others, choice) or _peek(store, "failure"),
        )
        _await_all(store, "connected", world, timeout)
    except (GradwireError, RuntimeError) as error:
        failure = f"{members[rank].name}: {first_line(error)}"
        with contextlib.suppress(RuntimeError):  # the store may have ended with its host
            failure = store.compare_set("failure", "", failure).decode()
            store.add("failure/is_set", 1)
        raise TransportError(f"{_FAILED}: {failure}. {_ADVICE}") from error
    return Connected(backend, tcp, store, choice, remote)


def _await_all(store: dist.Store, stage: str, world: int, timeout: timedelta) -> None:
    if store.add(stage, 1) == world:
        return
    for _ in _polls(timeout.total_seconds()):
        if store.add(stage, 0) == world:
            return
        if (failure := _peek(store, "failure")) is not None:
            raise RuntimeError(failure)
    raise RuntimeError(f"not all ranks were {stage} within {timeout.total_seconds():g} s")


def _await_backend(
    create: Callable[[], dist.ProcessGroupGloo], diagnose: Callable[[], str | None]
) -> dist.ProcessGroupGloo:
    """Gloo waits for an unreachable rank until its time-out, and does not say which one it is."""
    future: Future[dist.ProcessGroupGloo] = Future()

    def run() -> None:
        try:
            future.set_result(create())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, name="gradwire-call", daemon=True).start()
    while not wait([future], _REACH_S).done:
        if (fault := diagnose()) and not future.done():
            raise RuntimeError(fault)
    if future.exception() is not None and (fault := diagnose()):
        raise RuntimeError(fault)
    return future.result()


def _unreachable(
    listeners: dict[str, tuple[str, int, bool]], own: _core.InterfaceChoice
) -> str | None:
    """Describe the first other host that does not accept a connection from this rank."""
    tried = set()
    for name, (host, port, is_loopback) in listeners.items():
        try:
            if is_loopback:
                raise OSError("that is a loopback address")
            if host not in tried:
                socket.create_connection((host, port), _REACH_S).close()
        except OSError as error:
            target = f"{name} at {host} port {port}"
            return f"cannot reach {target} from {describe_interface(own)}: {error}"
        tried.add(host)
    return None
