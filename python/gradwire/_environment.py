"""Reads the environment variables that say what compresses."""

import os


def is_disabled() -> bool:
    """Tell whether GRADWIRE_DISABLE is set, and not to 0."""
    return os.environ.get("GRADWIRE_DISABLE", "0") not in ("", "0")


def selects_plugin() -> bool:
    """Tell whether NCCL must use the plugin, as under ``gradwire nccl``, and it may compress."""
    setting = os.environ.get("GRADWIRE_NCCL_COMPRESS") or os.environ.get("NCCL_GRADWIRE_COMPRESS")
    return os.environ.get("NCCL_NET", "").lower() == "gradwire" and setting != "never"
