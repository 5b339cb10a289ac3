"""Decides, alike on all ranks, whether a session codes on the device."""

from __future__ import annotations

import logging
from dataclasses import replace

import torch

from gradwire import _core
from gradwire._environment import selects_plugin
from gradwire.errors import GradwireError
from gradwire.torch._comm.peers import Peers
from gradwire.torch._config.options import Options
from gradwire.torch._config.spec import parse_spec
from gradwire.torch._lossy.means import LossyMeans

_logger = logging.getLogger("gradwire.torch")
_MOST_STATE = 0.1  # of a device's memory, unless the user asks for the device


def open_gpu(peers: Peers, device: torch.device | None) -> _core.Gpu | str:
    """Return the GPU with its checked kernels, or why there is none. It is a collective."""
    found = _load_kernels(device)
    failures = peers.all_gather(torch.tensor([isinstance(found, str)], device="cpu")).nonzero()
    if not len(failures):
        return found
    first = int(failures[0, 0])
    text = found.encode()[:256] if isinstance(found, str) else b""
    peers.broadcast(
        shared := torch.tensor([*text.ljust(256)], dtype=torch.uint8, device="cpu"), first
    )
    reason = (
        f"rank {peers.job_ranks[first]}: {bytes(shared.tolist()).decode(errors='replace').strip()}"
    )
    if peers.rank == first:
        level = logging.WARNING if _is_nvidias(device) and not selects_plugin() else logging.INFO
        _logger.log(level, "gradients are coded on the host, which is slower; %s", reason)
    return reason


def why_not_sparse(options: Options, peers: Peers, means: LossyMeans) -> str:
    """Tell why a lossy method's state cannot be on the device, whatever its size."""
    if reason := _core.why_not_on_device(means.state):
        return reason
    if not options.has_device_backend:
        return "the model is not on a GPU that its process group serves"
    stated = options.piece_elements, options.connections
    if options.state == "host" or not options.has_free_order or any(stated):
        return "an option asks for gradwire's exchange on the host"
    if not 2 <= means.place[1] <= _core.MOST_DEVICE_NODES:
        return f"the kernels need 2 to {_core.MOST_DEVICE_NODES} nodes or ranks with a state each"
    if options.is_hierarchical and not peers.nodes.is_even:
        return "the nodes have different numbers of ranks"
    return ""


def why_too_large(peers: Peers, means: LossyMeans, device: torch.device) -> str:
    """It is a collective."""
    memory = torch.cuda.get_device_properties(device).total_memory
    if peers.all_true(means.tensors.state_bytes() <= _MOST_STATE * memory):
        return ""
    return "the state would take more than a tenth of a GPU's memory; state='device' allows that"


def why_not_lossless(options: Options, peers: Peers) -> str:
    spec, nodes = options.spec, peers.nodes
    if spec.is_lossy or spec.cast or not (spec.is_auto or spec.text in ("lossless", "hhuff")):
        return f"the kernels do not run the spec {spec.text!r}"
    if not options.has_device_backend:
        return "the model is not on a GPU that its process group serves"
    if replace(options, spec=parse_spec("lossless")).states_lossless_exchange:
        return "an option asks for gradwire's exchange on the host"
    if nodes.count == 1:
        return "all ranks are on one node"
    if options.uses_plugin:
        return "the NCCL plugin codes the traffic"
    if not nodes.is_even:
        return "the nodes have different numbers of ranks"
    if nodes.count > _core.MOST_DEVICE_NODES:
        return f"there are more than {_core.MOST_DEVICE_NODES} nodes"
    if spec.text == "hhuff" and peers.all_true(selects_plugin()):
        return "NCCL runs through the plugin"
    return ""


def _is_nvidias(device: torch.device | None) -> bool:
    return device is not None and device.type == "cuda" and torch.version.hip is None


def _load_kernels(device: torch.device | None) -> _core.Gpu | str:
    if device is None:
        return "the model was not given, or was not on one GPU at attach"
    if not _is_nvidias(device):
        return "the kernels need a GPU from NVIDIA"
    stream = torch.cuda.current_stream(device)
    try:
        return _core.open_gpu(stream.device_index, stream.cuda_stream)
    except GradwireError as error:
        return str(error)
