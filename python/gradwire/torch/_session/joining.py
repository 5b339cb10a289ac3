"""How ranks come together: options are checked and compared, a private group is made.

In: arguments as a user gave them. Out: ``Options`` and ``Peers``, the same options on all ranks.
Assumes: all ranks of the group call it at the same place.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist

from gradwire._environment import is_disabled, selects_plugin
from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch import _compat
from gradwire.torch._comm.encryption import BYPASS, would_bypass_nccl
from gradwire.torch._comm.failures import lost_peers
from gradwire.torch._comm.link import allow_connections, measure_link, spare_threads
from gradwire.torch._comm.network import PartialNetworkError, describe_interface
from gradwire.torch._comm.nodes import (
    Nodes,
    detect_nodes,
    join_members,
    stated_members,
    stated_nodes,
)
from gradwire.torch._comm.peers import CollectiveError, Peers, seconds_to_timeout
from gradwire.torch._comm.rendezvous import NewGroup, decline, user_group
from gradwire.torch._config.options import Arguments, Options, check_arguments
from gradwire.torch._session.gloo_order import adds_like_gloo, reduces_like_gloo
from gradwire.torch._session.session import Session
from gradwire.torch._stats import Counters

_logger = logging.getLogger("gradwire.torch")
Wishes = Arguments  # Pickles of a ShardedOptimizer from releases 0.2 and 0.3 use this name.


def open_session(
    group: dist.ProcessGroup | NewGroup | None,
    arguments: Arguments,
    purpose: str = "",
    check: Callable[[Options], None] = lambda _: None,
    *,
    counters: Counters | None = None,
    recovers: bool = False,
    scatters: bool = False,
    is_optional: bool = False,
    may_code_on_device: bool = False,
) -> Session:
    """Connect the ranks, unless GRADWIRE_DISABLE is set. See ``join`` and ``Session``."""
    if is_disabled():
        decline(user_group(group))
    else:
        with contextlib.suppress(PartialNetworkError):
            options, peers = join(group, arguments, purpose, check, scatters, is_optional)
            uses_device = options.has_device_backend and options.has_free_order
            device = _only_device(arguments) if uses_device else None
            return Session(
                options,
                peers,
                counters,
                recovers=recovers,
                uses_device=uses_device,
                device=device,
                may_code_on_device=may_code_on_device,
            )
    check(options := check_arguments(arguments, disabled=True))
    if momentum := max(spec.momentum for spec in options.given):
        _logger.warning(
            "GRADWIRE_DISABLE: the momentum of %.3g that dgc applies is gone; if the optimizer has "
            "no momentum of its own, give it that",
            momentum,
        )
    return Session(options, user_group(group), counters)


def join(
    group: Any,
    arguments: Arguments,
    purpose: str = "",
    check: Callable[[Options], None] = lambda _: None,
    scatters: bool = False,
    is_optional: bool = False,
) -> tuple[Options, Peers]:
    """Agree with the ranks of a group.

    group: the user's process group. purpose: what the exchanges are for, compared as well. check:
    raises ArgumentError for options that cannot be had. scatters: Gloo's order of summation is
    checked for reduce-scatters too. is_optional: the caller can leave the job to PyTorch's own
    collectives, and does so after a PartialNetworkError, or with lossless traffic under the plugin.
    Raises ArgumentError, on every rank, for a bad option or when ranks differ.
    """
    adds_as_known = reduces_like_gloo if scatters else adds_like_gloo
    purpose += " with GRADWIRE_DISABLE" if is_disabled() else ""
    refusal: ArgumentError | None = None
    limit, defers = None, is_optional
    try:
        limit = seconds_to_timeout(arguments.timeout)
        options = check_arguments(arguments)
        check(options)
        is_optional = is_optional and _may_fall_back(group, options)
        head = f"{options.facts()}{'' if arguments.order else ' by default'}{purpose}"
        stated = stated_nodes(arguments.nodes, arguments.local_group)
        members = stated_members(arguments.local_group)
        layout = "detected nodes" if members is None else "the nodes of a process group"
        layout = layout if stated is None else f"nodes {list(stated)}"
        facts = [head, layout, *options.rules.lines()]
    except ArgumentError as error:  # the others are told before it is raised
        refusal, facts, is_optional = error, [f"an error: {error}"], False
    try:
        with contextlib.ExitStack() as on_error:
            peers = Peers(group, limit, is_optional=is_optional)
            on_error.callback(peers.close)
            peers.agree(facts)
            if refusal is not None:
                raise refusal
            if not peers.all_true(not would_bypass_nccl([peers.parent])):
                # Plain collectives would train without the momentum that dgc applies.
                has_momentum = any(spec.momentum for spec in options.given)
                raise (PartialNetworkError if defers and not has_momentum else ArgumentError)(
                    BYPASS
                )
            peers.nodes = _find_nodes(peers, stated, members)
            allow_connections(peers, options.connections)
            device = _device_of(peers.parent, arguments)
            spare = spare_threads(peers, device is not None)
            is_served = device is not None and _compat.has_device_backend(peers.parent, device)
            options = replace(
                options,
                threads=options.threads or spare,
                has_device_backend=peers.all_true(is_served),
            )
            if defers and options.has_device_backend and not options.states_lossless_exchange:
                has_plugin = peers.all_true(selects_plugin()) and peers.nodes.count > 1
                options = replace(options, uses_plugin=has_plugin)
            if options.spec.is_lossy or (options.spec.method and not options.uses_plugin):
                options = replace(options, link=measure_link(peers, options.threads))
            options = _settle_order(options, arguments.order is not None, peers, adds_as_known)
            on_error.pop_all()
    except CollectiveError as error:
        raise refusal or lost_peers("setting up the exchange", str(error), "") from None
    except GradwireError as error:
        if isinstance(error, PartialNetworkError) and user_group(group).rank() == 0:
            _logger.warning("%s; this group runs uncompressed, as under GRADWIRE_DISABLE", error)
        raise refusal or error from None
    peers.take_wait_s()
    _log_network(options, peers)
    return options, peers


def _may_fall_back(group: dist.ProcessGroup | NewGroup | None, options: Options) -> bool:
    """Each group decides alone, and copies of a parameter would drift if only some were lossy."""
    spec = options.spec
    is_exact = not (spec.is_lossy or spec.is_blockwise or spec.cast)
    is_job = dist.is_initialized() and user_group(group).size() == dist.get_world_size()
    return _compat.gloo_connects_lazily() and (is_exact or is_job)


def _device_of(group: dist.ProcessGroup | NewGroup, arguments: Arguments) -> torch.device | None:
    """The type of accelerator that the model is on, as far as that can be told."""
    if isinstance(group, NewGroup) or (device := _compat.accelerator()) is None:
        return None
    if _compat.collective_device(group, torch.device("cpu")).type != "cpu":
        return device
    return device if {d.type for d in _devices(arguments)} - {"meta"} == {device.type} else None


def _only_device(arguments: Arguments) -> torch.device | None:
    devices = _devices(arguments)
    is_known = len(devices) == 1 and not {d.type for d in devices} & {"cpu", "meta"}
    return devices.pop() if is_known else None


def _devices(arguments: Arguments) -> set[torch.device]:
    if arguments.device is not None:
        return {arguments.device}
    try:
        return {described.tensor.device for described in arguments.parameters()}
    except ArgumentError:
        return set()


def _find_nodes(
    peers: Peers, stated: tuple[int, ...] | None, members: frozenset[int] | None
) -> Nodes:
    """stated, members: in ranks of the job."""
    if stated is not None:
        return Nodes([stated[rank] for rank in peers.job_ranks], peers.rank)
    if members is None:
        return detect_nodes(peers.all_gather, peers.rank, peers.job_ranks)
    own = [k for k, rank in enumerate(peers.job_ranks) if rank in members]
    return join_members(peers.all_gather, peers.rank, peers.job_ranks, own)


def _log_network(options: Options, peers: Peers) -> None:
    rank = dist.get_rank() if dist.is_initialized() else peers.rank
    if rank == 0 and peers.world > 1 and _logger.isEnabledFor(logging.INFO):
        place = "inside the node" if peers.nodes.count == 1 else "between nodes"
        link = f"; link {place}: {options.link}" if options.spec.method else ""
        _logger.info(
            "%s; rank 0 is at %s%s", peers.nodes, describe_interface(peers.interface), link
        )


def _settle_order(
    options: Options, is_explicit: bool, peers: Peers, adds_as_known: Callable[[Peers], bool]
) -> Options:
    if options.order != "gloo" or not options.spec.method or peers.world < 2:
        return options
    if adds_as_known(peers):
        return options
    if is_explicit:
        raise ArgumentError(
            "order='gloo': this PyTorch's Gloo adds in another order than the one known here; "
            "use order='rank'"
        )
    _logger.warning("this PyTorch's Gloo adds in an unknown order; sums are made in rank order")
    return options.with_order("rank")
