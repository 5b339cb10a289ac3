"""Keeps gradwire's own connections from carrying in clear text what NCCL would encrypt."""

from __future__ import annotations

import os
from collections.abc import Iterable

import torch.distributed as dist

from gradwire import _core

BYPASS = (
    "this build of NCCL can encrypt its sockets, and gradwire's connections would bypass that. Let "
    "Gloo use TLS, which they then do too, or allow clear text with GRADWIRE_NCCL_CLEARTEXT=on"
)


def gloo_uses_tls() -> bool:
    return os.environ.get("GLOO_DEVICE_TRANSPORT") == "TCP_TLS"


def would_bypass_nccl(groups: Iterable[object]) -> bool:
    """Tell whether this rank must not move the traffic of these groups to its own connections."""
    has_nccl = any(map(_has_nccl, groups))
    return has_nccl and not gloo_uses_tls() and _core.must_respect_nccl_encryption()


def _has_nccl(group: object) -> bool:
    try:
        return isinstance(group, dist.ProcessGroup) and "nccl" in dist.get_backend_config(group)
    except (ValueError, RuntimeError):  # a group that PyTorch has not created
        return False
