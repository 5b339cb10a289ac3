"""Communication between sites and inside them.

Of the ranks of a site that hold the same shard, only the first, the leader, uses the slow link. It
averages with that shard's leaders at the other sites and broadcasts the result in its own.

Every operation begins with ``agree``, so ranks that are in different operations get an error
instead of waiting for each other. One thread at a time makes operations.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import compress
from typing import Any

import torch
import torch.distributed as dist

from gradwire import _core
from gradwire._coding import codec
from gradwire.errors import GradwireError, TransportError
from gradwire.torch import _compat, _sparse
from gradwire.torch._comm.agreement import DisagreementError
from gradwire.torch._comm.link import allow_connections
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._comm.peers import Peers
from gradwire.torch._comm.rendezvous import NewGroup
from gradwire.torch._compat import values_of
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._frontends.diloco.replica import Replica, lines_of
from gradwire.torch._layout import ALL_REDUCE, Layout
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy.facts import fingerprint
from gradwire.torch._packing import pack, unpack
from gradwire.torch._session.session import Session
from gradwire.torch._stats import Counters

_logger = logging.getLogger("gradwire.torch")
_LOWEST = -(2**63)


class Sites:
    def __init__(self, options: Options, peers: Peers, counters: Counters) -> None:
        self.options, self.rank = options, peers.rank
        self._peers, self._counters = peers, counters
        self.compare, self.all_true = peers.compare, peers.all_true
        self._all = Session(options, peers, counters, is_private=True)
        self._all.set_error_hint("DiLoCo was not created")
        self._leaders: Session | None = None  # None unless this rank is one
        self._leader_peers = peers
        self._copies: Peers | None = None  # the ranks of this site with this shard, if several
        self._shard, self._shard_count = 0, 1
        self.place = ""  #: identifies this rank and the arrangement of all ranks

    def connect(self, replica: Replica) -> None:
        own = replica.site(), fingerprint(replica.shard())[0]
        places = list(map(tuple, self._peers.all_gather(torch.tensor(own, device="cpu")).tolist()))
        sites, shards = (list(dict.fromkeys(column)) for column in zip(*places, strict=True))
        if len(set(places)) != len(sites) * len(shards):
            raise DisagreementError("all sites must shard the model in the same way")
        if len(sites) == 1 and len(places) > 1:
            self.warn("all ranks form one site; give DDP or fully_shard only the ranks of a site")
        self.place = f"rank {self.rank} of {fingerprint(str(places))[0]}"
        self._shard, self._shard_count = shards.index(own[1]), len(shards)
        leaders = [places.index((site, own[1])) for site in sites]
        if len(leaders) == len(places):
            self._leaders = self._all
        elif self.rank in leaders:
            self._leader_peers = self._subgroup(leaders)
            self._leaders = Session(
                self.options, self._leader_peers, self._counters, is_private=True
            )
            self._leaders.set_error_hint("the sites could not exchange their changes")
        if places.count(own) > 1:
            self._copies = self._subgroup([r for r, place in enumerate(places) if place == own])

    def _subgroup(self, ranks: list[int]) -> Peers:
        store = dist.PrefixStore(f"diloco/{ranks}", _compat.group_store(self._peers.parent))
        in_job = [self._peers.job_ranks[rank] for rank in ranks]
        group = NewGroup(store, ranks.index(self.rank), len(ranks), in_job)
        peers = Peers(group, self._peers.timeout)
        peers.nodes = Nodes([self._peers.nodes.numbers[rank] for rank in ranks], peers.rank)
        allow_connections(peers, self.options.connections)
        return peers

    def warn(self, text: str) -> None:
        if self.rank == 0:
            _logger.warning("DiLoCo: %s", text)

    # --- failures ---------------------------------------------------------------------------------

    def start_training(self) -> None:
        self._all.set_error_hint("restart from a checkpoint; state_dict() still works")

    @property
    def error(self) -> GradwireError | None:
        return self._all.error

    def check(self) -> None:
        """Raise if an operation has failed or the connections are closed."""
        self._all.guarded(lambda: None)

    @contextlib.contextmanager
    def guard(self, where: str) -> Iterator[None]:
        """An error in the block is final, and becomes an error on all other ranks."""
        self._all.call(where, lambda _: None)
        try:
            with torch.inference_mode(False), torch.no_grad():
                yield
        except BaseException as error:
            self._all.abort(error)
            if self._leaders is not None:
                self._leaders.abort(TransportError(f"{where}: {error}"))
            if self._copies is not None:
                self._copies.leave()
            if isinstance(error, Exception):
                self.check()
            raise

    def close(self) -> None:
        for group in {self._all, self._leaders, self._copies}:
            if group is not None:
                group.close()

    # --- operations, inside guard -----------------------------------------------------------------

    def agree(self, lines: list[str], weights: Iterable[Any] = (), *, flag: bool = False) -> bool:
        """Raise unless all ranks give the same lines, and all sites the same global weights.

        Returns whether any rank has set the flag.
        """
        numbers = fingerprint("\n".join(lines)) + self._slots("".join(map(digest, weights)))
        is_flagged, lines_differ, *shards_differ = self._differences([int(flag), 0, *numbers])
        if lines_differ:
            self._peers.agree(lines)
        if any(shards_differ):
            raise DisagreementError(
                "the sites' global weights differ; all need the same checkpoint, outer optimizer, "
                "outer learning rate and PyTorch version"
            )
        return is_flagged

    def anywhere(self, names: Collection[str], own: Iterable[str]) -> list[str]:
        """Return the names that any rank has in ``own``."""
        flagged = set(own)
        return list(compress(names, self._all.maximum([int(name in flagged) for name in names])))

    def differing(self, tensors: Mapping[str, Any]) -> list[str]:
        """Tell all ranks in which tensors two with the same shard have different values."""
        found = self._differences([n for t in tensors.values() for n in self._slots(digest(t))])
        count = self._shard_count
        return [name for k, name in enumerate(tensors) if any(found[k * count : (k + 1) * count])]

    def agree_in(self, tensor: Any, mask: Any) -> bool:
        """Tell whether all sites are equal wherever any has set its mask, which may be None."""
        own = tensor.contiguous()
        first, differs = own.clone(), torch.zeros(own.shape, dtype=torch.uint8, device="cpu")

        def compare(leaders: Peers) -> None:
            leaders.broadcast(first.view(-1).view(torch.uint8))
            leaders.all_reduce(differs.copy_(first != own), dist.ReduceOp.MAX)
            self._counters.add_plain(own.nbytes + differs.nbytes, leaders.take_wait_s())

        if own.numel():
            self._between_sites(compare, differs)
        return self.all_true(mask is None or not differs[mask].any())

    def take_means(self, weights: Mapping[str, Any], own: Mapping[str, Any]) -> None:
        """Set global weights to the sites' means of ``own``, exactly where those are equal."""
        unequal = [name for name in self.differing(own) if own[name].numel()]
        for name in own.keys() - unequal:
            weights[name].copy_(own[name])
        if unequal and self._leaders is not None:
            self._average_deltas([weights[n] for n in unequal], [own[n] for n in unequal])
        if self._copies is not None:
            for name in unequal:
                self._copies.broadcast(weights[name])

    def _average_deltas(self, weights: list[Any], own: list[Any]) -> None:
        """Each leader broadcasts lossless deltas, which are small if few elements have changed."""
        peers = self._leader_peers
        frames = [codec.compress(x, reference=w) for x, w in zip(own, weights, strict=True)]
        table = peers.all_gather(torch.tensor(list(map(len, frames)), device="cpu")).tolist()
        firsts, sums = [], [torch.zeros_like(weight) for weight in weights]
        for site, sizes in enumerate(table):
            data = bytearray().join(frames) if site == peers.rank else bytearray(sum(sizes))
            peers.broadcast(joined := torch.frombuffer(data, dtype=torch.uint8), site)
            for k, frame in enumerate(joined.split(sizes)):
                values = codec.decompress(
                    frame.numpy(), reference=weights[k], max_output=own[k].nbytes, framework="torch"
                )
                if site == 0:
                    firsts.append(values)
                sums[k] += values - firsts[k]
        for weight, first, total in zip(weights, firsts, sums, strict=True):
            torch.add(first, total.div_(peers.world), out=weight)
        self._counters.add_plain(sum(map(len, frames)), peers.take_wait_s())

    def broadcast(self, tensors: list[Any]) -> None:
        """Copy the first site's tensors to all. Those that are equal already are not sent."""
        for tensor in self._unequal(tensors):
            if _sparse.is_sparse(tensor):
                for peers in filter(None, [self._leaders and self._leader_peers, self._copies]):
                    _sparse.broadcast(peers, tensor)
            else:
                host = _bytes(tensor)
                self._between_sites(partial(Peers.broadcast, tensor=host), host)
                _set_bytes(tensor, host)

    def merge_shards(self, shards: dict[str, Any], step: int) -> None:
        """Like ``merge_buffers``, for sharded parameters that no round covers."""
        if not shards:
            return
        self.agree([f"shards after step {step}", *lines_of("parameter", shards)])
        tensors = list(map(values_of, shards.values()))
        self.broadcast([t for t in tensors if not t.is_floating_point()])
        for tensor in self._unequal([t for t in tensors if t.is_floating_point()]):
            total = tensor.to("cpu", torch.float64, copy=True).contiguous()
            self._between_sites(partial(_average, tensor=total), total)
            tensor.copy_(total)

    def error_feedback(self, names: Names) -> LossyReducer | None:
        if self._leaders is None or (lossy := self._leaders.feedback.new(names)) is None:
            return None
        lossy.turn_momentum_off()  # that is the outer optimizer's job
        return lossy

    def average(self, buckets: dict[Layout, Any], lossy: LossyReducer | None) -> None:
        """Returns only if every site has the means."""
        if (leaders := self._leaders) is not None:
            leaders.feedback.use(lossy)
            for layout, values in buckets.items():
                leaders.start(layout, values, average=True)
            leaders.finish_step()
        if leaders is not self._all:
            self._all.maximum([0])
        if self._copies is not None:
            for values in buckets.values():
                self._copies.broadcast(values)

    def merge_buffers(self, buffers: dict[str, Any], step: int) -> None:
        """Of the buffers that differ between ranks, average floats and copy others from rank 0."""
        if not buffers:
            return
        self.agree([f"buffers after step {step}", *lines_of("buffer", buffers)])
        tensors = list(buffers.values())
        differences = self._differences([n for t in tensors for n in fingerprint(digest(t))])
        unequal = [t for t, differs in zip(tensors, differences, strict=True) if differs]
        for tensor in filter(_sparse.is_sparse, unequal):
            is_averaged = tensor.is_floating_point()
            sent = (_sparse.average if is_averaged else _sparse.broadcast)(self._peers, tensor)
            self._counters.add_plain(sent, self._peers.take_wait_s())
        changed = [values_of(t) for t in unequal if not _sparse.is_sparse(t)]
        if floats := [t for t in changed if t.is_floating_point()]:
            total = pack(t.cpu().double() for t in floats)
            self._peers.all_reduce(total)
            self._counters.add_plain(total.nbytes, self._peers.take_wait_s())
            self._all.count_ring(ALL_REDUCE, total.nbytes)
            unpack(total.div_(self._peers.world), floats)
        if others := [t for t in changed if not t.is_floating_point()]:
            joined = torch.cat(list(map(_bytes, others)))
            self._peers.broadcast(joined)
            self._counters.add_plain(joined.nbytes, self._peers.take_wait_s())
            for tensor, part in zip(others, joined.split([t.nbytes for t in others]), strict=True):
                _set_bytes(tensor, part.clone())  # aligned

    def _unequal(self, tensors: list[Any]) -> list[Any]:
        """Those in which the ranks with this rank's shard differ."""
        differences = self._differences([n for t in tensors for n in self._slots(digest(t))])
        return list(compress(tensors, differences[self._shard :: self._shard_count]))

    def _between_sites(self, operation: Callable[[Peers], None], result: Any) -> None:
        """The leaders fill ``result``, and pass it on within their sites."""
        if self._leaders is not None:
            operation(self._leader_peers)
        if self._copies is not None:
            self._copies.broadcast(result)

    def _slots(self, text: str) -> list[int]:
        """A fingerprint that is compared only among the ranks with this rank's shard."""
        slots = [_LOWEST] * (2 * self._shard_count)
        slots[2 * self._shard : 2 * self._shard + 2] = fingerprint(text)
        return slots

    def _differences(self, fingerprints: list[int]) -> list[bool]:
        joined = self._all.maximum(fingerprints)
        return [high != -low for high, low in zip(joined[::2], joined[1::2], strict=True)]


def _average(peers: Peers, tensor: Any) -> None:
    peers.all_reduce(tensor)
    tensor.div_(peers.world)


def _bytes(tensor: Any) -> Any:
    host = values_of(tensor).cpu().contiguous()
    return host.as_strided([host.numel()], [1]).view(torch.uint8)


def _set_bytes(tensor: Any, data: Any) -> None:
    target = values_of(tensor)
    target.copy_(data.view(target.dtype).view(target.shape))


def digest(tensor: Any) -> str:
    if _sparse.is_sparse(tensor):
        return _sparse.digest(tensor)
    return _core.hash_text(_bytes(tensor).numpy())
