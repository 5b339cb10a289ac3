"""A group's private connections, on which no collective of the user can come between ours."""

from __future__ import annotations

import contextlib
import json
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from gradwire import _core
from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch import _compat
from gradwire.torch._comm import finalizers, gloo, threads
from gradwire.torch._comm.agreement import Difference, DisagreementError, first_difference
from gradwire.torch._comm.descriptors import SHORTAGE
from gradwire.torch._comm.latch import Latch
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._comm.rendezvous import STORE_S, connect, first_line, job_ranks, user_group
from gradwire.torch._comm.store import polls
from gradwire.torch._layout import Operator

_MOST_CAUSES = 4  # in a message; the earliest are the likeliest to be the origin
_STORE_PAUSE_S = 10.0  # after a request that was not answered


class CollectiveError(Exception):
    """A collective failed, which ends the group."""


@contextlib.contextmanager
def collective_errors() -> Iterator[None]:
    """Turn what a backend raises into a CollectiveError."""
    try:
        yield
    except GradwireError:
        raise
    except RuntimeError as error:
        raise CollectiveError(first_line(error)) from error


class Peers:
    """The ranks of the user's group ``parent``, which all create it at the same point.

    Collectives take CPU tensors, block, and raise CollectiveError. One thread at a time calls them.
    """

    def __init__(self, group: Any, timeout: timedelta | None, *, is_optional: bool = False) -> None:
        """is_optional: raise PartialNetworkError soon if two ranks cannot connect."""
        self.parent = user_group(group)
        self._timeout = timeout
        self.rank: int = self.parent.rank()
        self.world: int = self.parent.size()
        self.job_ranks = job_ranks(self.parent)  #: by which errors name the ranks
        self._backend_timeout = self.timeout
        self._tcp: _core.TcpGroup | None
        self._backend: dist.ProcessGroupGloo | None
        self._store: dist.Store | None
        self._backend, self._tcp, self._store, self.interface, remote = connect(
            self.parent, self.timeout, is_optional
        )
        self._stop_keep_alive = self._start_keep_alive(remote) if remote else lambda: None
        self._has_file_store = _compat.store_host(self._store) is None
        self.last_progress = time.monotonic()  #: outside the transport, which tracks its own
        self._wait_s = 0.0
        self._epoch = 0  # failures that all ranks have left behind
        self._store_pause_until = 0.0
        self.nodes = Nodes([0] * self.world, self.rank)  #: one, until they have been found
        threads.interrupters.add(self.leave)

    @property
    def timeout(self) -> timedelta:
        """The one that was given, or else the group's, which a script may raise at any time."""
        return _compat.group_timeout(self.parent) if self._timeout is None else self._timeout

    @timeout.setter
    def timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout

    @property
    def others(self) -> list[int]:
        return [peer for peer in range(self.world) if peer != self.rank]

    @property
    def backend(self) -> Any:
        """The ``ProcessGroupGloo``; the functions of ``torch.distributed`` do not know it."""
        if (backend := self._backend) is None:
            raise RuntimeError("the connections have been closed")
        return backend

    @property
    def tcp(self) -> _core.TcpGroup:
        """The transport that carries the exchanges."""
        if (tcp := self._tcp) is None:
            raise RuntimeError("the connections have been closed")
        return tcp

    @property
    def store(self) -> dist.Store:
        """A store whose keys belong to this group alone."""
        if (store := self._store) is None:
            raise RuntimeError("the connections have been closed")
        return store

    def close(self) -> None:
        """Release the sockets and the threads."""
        self._stop_keep_alive()
        tcp, self._tcp = self._tcp, None
        if tcp is not None:
            tcp.close()
        held, self._backend, self._store = [self._backend], None, None
        with contextlib.suppress(RuntimeError, TimeoutError):
            threads.within(STORE_S, held.clear)  # the destructor waits for collectives in flight

    def _start_keep_alive(self, remote: list[int]) -> Callable[[], None]:
        stop, interfaces = Latch(), self.interface.interface.count(",") + 1
        arguments = (weakref.ref(self.backend), remote, interfaces, gloo.KEEP_ALIVE_S, stop)
        thread = threads.Thread(
            "gradwire-keep-alive", partial(gloo.keep_alive, *arguments), stop.set
        )
        return finalizers.register(self, thread.close)

    # --- collectives ------------------------------------------------------------------------------

    def all_reduce(self, tensor: torch.Tensor, op: Operator = dist.ReduceOp.SUM) -> None:
        real = torch.view_as_real(tensor) if tensor.is_complex() else tensor
        self._wait(lambda: self.backend.allreduce([real], op))

    def reduce_scatter(self, output: torch.Tensor, source: torch.Tensor, op: Operator) -> None:
        self._wait(lambda: _compat.backend_reduce_scatter(self.backend, output, source, op))

    def broadcast(self, tensor: torch.Tensor, root: int = 0) -> None:
        """Overwrite a tensor by the root's."""
        self._wait(lambda: self.backend.broadcast(tensor, root))

    def all_gather(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return the tensors of all ranks, stacked; they are as long on all of them."""
        gathered = torch.empty((self.world, *tensor.shape), dtype=tensor.dtype, device="cpu")
        if tensor.numel():
            slots = list(gathered.view(self.world, -1).view(torch.uint8))
            gathered[self.rank] = tensor
            self._wait(lambda: self.backend.allgather(slots, slots[self.rank]))
        return gathered

    def swap(self, messages: dict[int, tuple[torch.Tensor, torch.Tensor]]) -> None:
        """Send the first tensor to each of these peers, and receive the second from it."""
        with collective_errors():
            works = [self.backend.recv([to], peer, 0) for peer, (_, to) in messages.items()]
            works += [self.backend.send([sent], peer, 0) for peer, (sent, _) in messages.items()]
            for work in works:
                work.wait(self.timeout)
        self.last_progress = time.monotonic()

    def all_true(self, value: bool) -> bool:
        return bool(self.all_gather(torch.tensor([value], device="cpu")).all())

    def compare(self, lines: Sequence[str]) -> Difference | None:
        """Compare lines over all ranks; the same answer on all of them."""
        return first_difference(self.all_gather, lines, self.job_ranks)

    def agree(self, lines: Sequence[str], subject: str = "ranks differ in what they run") -> None:
        """Raise DisagreementError on all ranks, naming the first line that differs."""
        if (difference := self.compare(lines)) is not None:
            raise DisagreementError(f"{subject}: {difference}")

    def take_wait_s(self) -> float:
        """Return the seconds spent in collectives since the last call."""
        waited, self._wait_s = self._wait_s, 0.0
        return waited

    def _wait(self, post: Callable[[], dist.Work]) -> None:
        began = time.monotonic()
        with collective_errors():
            if self._timeout is None and self._backend_timeout != (timeout := self.timeout):
                _compat.set_backend_timeout(self.backend, timeout)
                self._backend_timeout = timeout
            post().wait()
        self.last_progress = time.monotonic()
        self._wait_s += self.last_progress - began

    # --- failures ---------------------------------------------------------------------------------

    def publish(self, cause: str) -> None:
        """Tell the other ranks, through the store, why this rank has failed.

        All causes share a key, so that reading them takes two round trips for any number of ranks.
        """
        key, line = self._causes_key, json.dumps([self.job_ranks[self.rank], cause])

        def write(store: Any) -> str:  # PyTorch's type of a store lacks ``append``.
            store.append(key, line + "\n")
            # append() does not wait, and peers look as soon as this rank leaves.
            store.add(f"{key}/count", 1)
            return ""

        if self._has_file_store and SHORTAGE in cause and (tcp := self._tcp) is not None:
            tcp.close()  # The store needs a descriptor.
        self._ask_store(write)

    def causes(self) -> str:
        """What other ranks have published, "" for nothing."""
        key = self._causes_key

        def read(store: dist.Store) -> str:
            return str(store.get(key).decode()) if store.add(f"{key}/count", 0) else ""

        entries = map(json.loads, self._ask_store(read).splitlines())
        causes = [f"rank {r}: {cause}" for r, cause in entries if r != self.job_ranks[self.rank]]
        if (more := len(causes) - _MOST_CAUSES) > 0:
            causes[_MOST_CAUSES:] = [f"and {more} more ranks"]
        return "; ".join(causes)

    def causes_of_loss(self) -> str:
        """``causes``, after waiting for a rank that had to close its transport to publish one."""
        for _ in polls(STORE_S) if self._has_file_store else ():
            if self.causes() or not all(map(self.is_connected, self.others)):
                break
        return self.causes()

    def forget_failures(self) -> None:
        """Begin anew after a failed step; all ranks do it, each in its own time."""
        self._epoch += 1

    def is_connected(self, peer: int) -> bool:
        return (backend := self._backend) is not None and gloo.is_connected(backend, peer)

    def idle_s(self, since: float) -> float:
        """The seconds without progress in any exchange or collective, counted from ``since`` on."""
        idle_s = time.monotonic() - max(since, self.last_progress)
        return idle_s if (tcp := self._tcp) is None else min(idle_s, tcp.idle_s())

    def leave(self) -> None:
        """Close the connections, so that all waits for this rank fail."""
        if (tcp := self._tcp) is not None:
            tcp.close()
        if (backend := self._backend) is not None:
            gloo.abort_gloo(backend)

    def _ask_store(self, request: Callable[[dist.Store], str]) -> str:
        store = self._store
        if store is None or time.monotonic() < self._store_pause_until:
            return ""
        try:
            return threads.within(STORE_S, lambda: request(store))
        except (RuntimeError, TimeoutError):  # its host may be the rank that died or stalled
            self._store_pause_until = time.monotonic() + _STORE_PAUSE_S
            return ""

    @property
    def _causes_key(self) -> str:
        return f"causes/{self._epoch}"


def seconds_to_timeout(seconds: float | timedelta | None) -> timedelta | None:
    """Check the option ``timeout``. Raises ArgumentError when it is not positive."""
    if seconds is None:
        return None
    with contextlib.suppress(TypeError, ValueError, OverflowError):
        timeout = seconds if isinstance(seconds, timedelta) else timedelta(seconds=seconds)
        if timeout.total_seconds() > 0:
            return timeout
    raise ArgumentError(f"timeout must be a positive number of seconds, got {seconds!r}")
