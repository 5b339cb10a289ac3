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
import socket
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch.distributed as dist

from gradwire import _core
from gradwire.errors import ArgumentError, GradwireError, TransportError
from gradwire.torch import _compat
from gradwire.torch._comm.descriptors import SHORTAGE
from gradwire.torch._comm.network import (
    Member,
    NetworkSearch,
    PartialNetworkError,
    preferred_interface,
)
from gradwire.torch._comm.store import await_all, peek, polls, post
from gradwire.torch._comm.threads import call, is_exiting, within

STORE_S = 3.0  #: a store ignores its own time-out while the rank that hosts it is stalled
_LAST_ATTEMPTS_S = 12.0  # A search that runs into the time-out still gets to name the ranks.
_FAILED = "connecting the ranks over Gloo failed"
_ADVICE = (
    "Set GLOO_SOCKET_IFNAME to a network interface that all hosts can reach, and let their "
    "firewalls accept TCP connections from each other on all ports"
)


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


def connect(parent: Any, timeout: timedelta, is_optional: bool = False) -> Connected:
    """Connect the ranks of ``parent``, in their order. Raises TransportError or ArgumentError."""
    if is_exiting():
        raise TransportError("the ranks cannot be connected while the interpreter is exiting")
    seconds = timeout.total_seconds()
    try:
        store, members = within(seconds + STORE_S, partial(_meet, parent, seconds))
        create = partial(_connect_members, store, members, parent, timeout, is_optional)
        return within(seconds + _LAST_ATTEMPTS_S, create)
    except GradwireError:
        raise
    except (RuntimeError, TimeoutError) as error:
        raise _failed(first_line(error)) from error


def decline(parent: Any) -> None:
    """Take the place of ``connect`` under GRADWIRE_DISABLE, so that no enabled rank waits."""

    def announce() -> None:
        store = _shared_store(parent)
        post(store, _disabled_key(store, parent.rank()), str(job_ranks(parent)[parent.rank()]))

    with contextlib.suppress(RuntimeError, TimeoutError, KeyError):
        within(STORE_S, announce)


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


def _meet(parent: Any, seconds: float) -> tuple[dist.Store, list[Member]]:
    """Wait for all ranks. Returns a new part of the store and what each rank has said of itself.

    A launcher's store outlives restarts, so it may hold meetings that some rank never reached.
    Rank 0 therefore numbers the meetings, and the others follow it to the latest.
    """
    shared, rank, world = _shared_store(parent), parent.rank(), parent.size()
    disabled = _disabled_key(shared, rank)
    address = ""
    with contextlib.suppress(GradwireError):  # The search meets it again, and tells all ranks.
        address = preferred_interface(shared).address
    own = json.dumps([socket.gethostname(), _host_identity(), address])
    if rank == 0:
        shared.add("meetings", 1)
    seen, store, entries = 0, None, list[str]()
    for _ in polls(seconds):
        if store is not None and rank > 0 and (roster := peek(store, "roster")):
            return store, _members(roster, parent)
        if (latest := shared.add("meetings", 0)) != seen:
            seen, store = latest, dist.PrefixStore(str(latest), shared)
            if peek(store, "roster") is None:
                post(store, f"rank/{rank}", own)
            else:
                store = None
        while store is not None and rank == 0 and (entry := peek(store, f"rank/{len(entries)}")):
            entries.append(entry)
            if len(entries) == world:
                post(store, "roster", roster := f"[{','.join(entries)}]")
                return store, _members(roster, parent)
        if (other := peek(shared, disabled)) is not None:
            raise ArgumentError(f"GRADWIRE_DISABLE is set on rank {other}; set it on all or none")
    absent = (r for r in range(world) if store is None or peek(store, f"rank/{r}") is None)
    raise TransportError(
        f"rank {job_ranks(parent)[next(absent, 0)]} did not join within {seconds:g} s; every rank "
        "of the group must make the same gradwire call at the same point"
    )


def _members(roster: str, parent: Any) -> list[Member]:
    entries = zip(json.loads(roster), job_ranks(parent), strict=True)
    return [Member(f"rank {r} on {n}", host, address, r) for (n, host, address), r in entries]


def _host_identity() -> str:
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {Path('/proc/self/ns/net').readlink()}"
    except OSError:
        return socket.gethostname()


def _shared_store(parent: Any) -> dist.Store:
    """The prefix names the ranks, so groups that share a store do not share keys."""
    base = parent.store if isinstance(parent, NewGroup) else _compat.group_store(parent)
    ranks, prefix = job_ranks(parent), f"gradwire/{parent.size()}"
    if ranks != list(range(len(ranks))):
        prefix += "-" + hashlib.sha256(repr(ranks).encode()).hexdigest()[:32]
    return dist.PrefixStore(prefix, base)


def _disabled_key(store: dist.Store, rank: int) -> str:
    """Count this call of a rank. Disabled ranks wait for nobody, so they cannot follow rank 0."""
    return f"disabled/{store.add(f'calls/{rank}', 1)}"


# --- connecting -----------------------------------------------------------------------------------


def _connect_members(
    store: dist.Store, members: list[Member], parent: Any, timeout: timedelta, is_optional: bool
) -> Connected:
    """All ranks succeed, or all raise the error of a rank that has failed."""
    _do_not_preempt()
    rank, world = parent.rank(), len(members)
    search = NetworkSearch(store, members, rank, timeout, isinstance(parent, NewGroup), is_optional)
    try:
        choice, tcp, devices = search.run()
        backend = _await_backend(
            partial(_compat.gloo_backend, store, rank, world, timeout, devices, 2 * len(devices)),
            store,
        )
        await_all(store, "connected", world, timeout)
    except PartialNetworkError:
        raise
    except TransportError as error:  # The search has given all ranks the same one.
        raise _failed(str(error)) from None
    except (GradwireError, RuntimeError) as error:
        failure = f"{members[rank].name}: {first_line(error)}"
        with contextlib.suppress(RuntimeError):  # the store may have ended with its host
            failure = store.compare_set("failure", "", failure).decode()
            store.add("failure/is_set", 1)
        raise _failed(failure) from error
    return Connected(backend, tcp, store, choice, search.remote)


def _failed(cause: str) -> TransportError:
    advice = "" if SHORTAGE in cause else f". {_ADVICE}"
    return TransportError(f"{_FAILED}: {cause}{advice}")


def _await_backend(
    create: Callable[[], dist.ProcessGroupGloo], store: dist.Store
) -> dist.ProcessGroupGloo:
    """Gloo would wait until its time-out for a rank that has failed."""

    def check() -> None:
        if failure := peek(store, "failure"):
            raise RuntimeError(failure)
        if is_exiting():
            raise RuntimeError("the interpreter is exiting")

    return call(create, STORE_S, check)
