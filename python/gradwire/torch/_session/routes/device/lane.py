"""Moves an exchange's messages between the ranks that are its parties."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.distributed as dist

from gradwire import _core
from gradwire.torch import _compat
from gradwire.torch._comm.peers import Peers, collective_errors
from gradwire.torch._comm.threads import within

#: What goes to each peer, and where its message is to arrive, by its rank in the group.
Messages = dict[int, tuple[torch.Tensor, torch.Tensor]]
_PATIENCE_S = 2.0


class Lane:
    """Its exchanges share a stream, and so one workspace."""

    def __init__(self, peers: Peers, device: torch.device) -> None:
        self._peers, self._device = peers, device
        self._ranks: list[int] = []
        self._others: list[int] = []
        # Its kernels are short, and the link is idle while they wait behind the backward pass.
        self.stream = torch.cuda.Stream(device, priority=-1)
        self.apart = torch.cuda.Stream(device)
        self._workspace: torch.Tensor | None = None
        self._queued = torch.cuda.Event()  # It follows the last transfer
        self._aborting, self._is_aborted = threading.Lock(), False

    def span(self, *, is_by_node: bool) -> None:
        """Choose the parties: the ranks at this one's position in all nodes, or all ranks."""
        peers, nodes = self._peers, self._peers.nodes
        groups = nodes.members if is_by_node else [[rank] for rank in range(peers.world)]
        self._ranks = [members[nodes.position if is_by_node else 0] for members in groups]
        self._others = [rank for rank in self._ranks if rank != peers.rank]

    @property
    def share_between_nodes(self) -> float:
        """Of the other parties."""
        return len(set(self._others).difference(self._peers.nodes.local)) / len(self._others)

    def connect(self) -> None:
        """NCCL connects two ranks in their first transfer, blocking both, and takes memory then."""
        with collective_errors(), _compat.on_stream(self.stream):
            words = torch.zeros(len(self._others), 2, 16, dtype=torch.uint8, device=self._device)
            self._over_group(
                {rank: (a, b) for rank, (a, b) in zip(self._others, words, strict=True)}
            )

    def queue(self, exchange: _core.DeviceSchedule) -> None:
        """Queue an attempt on the lane's stream, which must be the current one."""
        if self._workspace is None or len(self._workspace) < exchange.workspace_bytes:
            self._workspace = None  # The allocator may then reuse it.
            self._workspace = self._new_workspace(exchange)
        self._run(exchange, self._workspace, self._over_group)
        self._queued.record()

    def run_apart(self, exchange: _core.DeviceSchedule) -> None:
        """Make a whole attempt through the host, which no collective of the user's group delays."""
        with _compat.on_stream(self.apart):
            self._run(exchange, self._new_workspace(exchange), self._over_host)
        _compat.sleeping_event(self.apart).synchronize()

    def is_any(self, flag: bool) -> bool:
        """Combine a flag over the lane, on the host."""
        flags = {rank: torch.tensor([flag, False], device="cpu") for rank in self._others}
        self._peers.swap({rank: (pair[:1], pair[1:]) for rank, pair in flags.items()})
        return any(bool(pair.any()) for pair in flags.values())

    def abort_if_stuck(self) -> None:
        """After a failure, free the device of transfers that wait for a rank that will not come.

        They block the user's group anyway. Its later collectives now fail instead of hanging.
        """
        with self._aborting, contextlib.suppress(RuntimeError, TimeoutError):
            if not self._is_aborted and self.is_stuck():
                self._is_aborted = True
                # It may not return before the node's group has been aborted too.
                within(
                    _PATIENCE_S, partial(_compat.abort_backend, self._peers.parent, self._device)
                )

    def is_stuck(self) -> bool:
        """Wait a while for the last transfer, and tell whether that was in vain."""
        deadline = time.monotonic() + _PATIENCE_S
        while not self._queued.query() and time.monotonic() < deadline:
            time.sleep(0.01)
        return not self._queued.query()

    def close(self) -> None:
        self._workspace = None

    def _new_workspace(self, exchange: _core.DeviceSchedule) -> torch.Tensor:
        with torch.inference_mode(False):
            return torch.zeros(exchange.workspace_bytes, dtype=torch.uint8, device=self._device)

    def _run(
        self,
        exchange: _core.DeviceSchedule,
        workspace: torch.Tensor,
        move: Callable[[Messages], None],
    ) -> None:
        stream = torch.cuda.current_stream(self._device).cuda_stream
        while (parts := exchange.next(workspace.data_ptr(), stream)) is not None:
            move(self._messages(workspace, parts))

    def _messages(self, workspace: torch.Tensor, parts: Sequence[_core.PeerMove]) -> Messages:
        return {
            self._ranks[part.party]: (
                workspace.narrow(0, part.send_at, part.send_bytes),
                workspace.narrow(0, part.receive_at, part.receive_bytes),
            )
            for part in parts
        }

    def _over_group(self, messages: Messages) -> None:
        operations = [
            dist.P2POp(function, tensor, group=self._peers.parent, group_peer=rank)
            for rank, pair in messages.items()
            for function, tensor in zip((dist.isend, dist.irecv), pair, strict=True)
        ]
        for work in dist.batch_isend_irecv(operations):
            work.wait()  # Only the stream waits.

    def _over_host(self, messages: Messages) -> None:
        copies = {
            rank: (sent.cpu(), torch.empty_like(received, device="cpu"))
            for rank, (sent, received) in messages.items()
        }
        self._peers.swap(copies)
        for rank, (_, received) in messages.items():
            received.copy_(copies[rank][1])
