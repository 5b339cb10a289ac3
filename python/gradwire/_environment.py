"""Reads the environment variable that turns compression off."""

import os


def is_disabled() -> bool:
    """Tell whether GRADWIRE_DISABLE is set, and not to 0."""
    return os.environ.get("GRADWIRE_DISABLE", "0") not in ("", "0")
