"""Connecting a private Gloo group through the store of the user's process group.

PyTorch's ``new_group`` is avoided: it needs all ranks of the job or equal group histories, sorts
the ranks, and changes the names of the groups that the user creates later.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any, TypeVar

import torch.distributed as dist

from gradwire.errors import ArgumentError, TransportError
from gradwire.torch import _compat

STORE_S = 3.0  #: a store ignores its own time-out while the rank that hosts it is stalled
_SIOCGIFADDR = 0x8915  # Linux
_Result = TypeVar("_Result")


class NewGroup:
    """Stands for a process group that is under construction and not yet known to PyTorch."""

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self.store, self._rank, self._size = store, rank, size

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


def connect(parent: Any, timeout: timedelta) -> tuple[Any, Any]:
    """Return a Gloo backend with the ranks of ``parent``, in their order, and its store."""

    def create() -> tuple[Any, Any]:
        store = _announce(parent, "enabled")
        _await_ranks(store, parent.size(), timeout.total_seconds())
        _do_not_preempt()
        return dist.ProcessGroupGloo(store, parent.rank(), parent.size(), timeout), store

    try:
        return within(timeout.total_seconds() + STORE_S, create)
    except TransportError:
        raise
    except (RuntimeError, TimeoutError) as error:
        raise TransportError(
            f"connecting the ranks over Gloo failed: {first_line(error)}. Set GLOO_SOCKET_IFNAME "
            "to a network interface that all hosts can reach; Gloo ignores NCCL_SOCKET_IFNAME"
        ) from error


def own_address() -> str:
    """Where Gloo listens: on the interfaces that are named, else at the host name's address."""
    if names := os.environ.get("GLOO_SOCKET_IFNAME"):
        return ", ".join(f"{_interface_address(name)} ({name})" for name in names.split(","))
    host = socket.gethostname()
    with contextlib.suppress(OSError):
        for family, kind, _, _, address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                return f"{address[0]} (host name {host})"
    return f"127.0.0.1 (host name {host} has no address)"


def _interface_address(name: str) -> str:
    with contextlib.suppress(OSError), socket.socket() as probe:
        answer = fcntl.ioctl(probe, _SIOCGIFADDR, name.encode().ljust(40, b"\0"))
        return socket.inet_ntoa(answer[20:24])
    return "an address"


def decline(parent: Any) -> None:
    """Take the place of ``connect`` under GRADWIRE_DISABLE, so that no enabled rank waits."""
    with contextlib.suppress(RuntimeError, TimeoutError, KeyError):
        within(STORE_S, lambda: _announce(parent, "disabled"))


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


def _announce(parent: Any, mode: str) -> Any:
    base = parent.store if isinstance(parent, NewGroup) else _compat.group_store(parent)
    shared = dist.PrefixStore(f"gradwire/{parent.size()}", base)
    number = shared.add(f"groups/{parent.rank()}", 1)  # a store may outlive a restarted process
    store = dist.PrefixStore(str(number), shared)
    store.set(f"mode/{parent.rank()}", mode)
    return store


def _await_ranks(store: Any, world: int, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    for rank in range(world):
        key = f"mode/{rank}"
        try:
            store.wait([key], timedelta(seconds=max(deadline - time.monotonic(), 0.1)))
        except RuntimeError as error:
            raise TransportError(
                f"rank {rank} did not join within {seconds:g} s; every rank of the group must "
                f"make the same gradwire call at the same point ({first_line(error)})"
            ) from error
        if store.get(key) == b"disabled":
            raise ArgumentError(f"GRADWIRE_DISABLE is set on rank {rank}; set it on all or none")


def _do_not_preempt() -> None:
    """Keep the threads that this thread starts from preempting others when they wake up.

    Gloo's event loop spins while a sender holds the connection's lock. If it has preempted that
    sender, it wastes the rest of its time slice.
    """
    with contextlib.suppress(AttributeError, OSError):  # Linux only
        if os.sched_getscheduler(0) == os.SCHED_OTHER:
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
