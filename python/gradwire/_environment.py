"""Reads the environment variables that say what compresses."""

import contextlib
import functools
import logging
import os
from pathlib import Path

from gradwire import _core


def is_disabled() -> bool:
    """Tell whether GRADWIRE_DISABLE is on. Variables that may be misspelled are logged once."""
    for warning in _core.environment_warnings():
        _warn_once(warning)
    return _core.is_disabled()


def selects_plugin() -> bool:
    """Tell whether NCCL uses the plugin or is set to do so, and the plugin may compress."""
    compress = _setting("GRADWIRE_NCCL_COMPRESS") or _setting("NCCL_GRADWIRE_COMPRESS")
    if compress in ("never", "false", "off", "no") or set(compress) == {"0"}:
        return False
    if _has_plugin_started():
        return True
    if _core.must_respect_nccl_encryption():
        return False
    # Under the command, the plugin also serves a script that asks for NCCL's sockets.
    deciding = {"": "NCCL_NET_PLUGIN", "socket": "NCCL_ENV_PLUGIN"}
    value = _setting(deciding.get(_setting("NCCL_NET"), "NCCL_NET"))
    return value == "gradwire" or value.endswith("libnccl-net-gradwire.so")


def _has_plugin_started() -> bool:
    """The plugin keeps its status file open once NCCL has chosen it."""
    for descriptor in Path("/proc/self/fd").glob("*"):
        with contextlib.suppress(OSError):  # It may have been closed meanwhile.
            if descriptor.readlink().name.startswith("memfd:gradwire-status"):
                return True
    return False


def _setting(name: str) -> str:
    return os.environ.get(name, "").strip().lower()


@functools.cache
def _warn_once(warning: str) -> None:
    logging.getLogger("gradwire").warning("%s", warning)
