"""Pickles name the module of each class, so modules that have moved keep their old names."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping


def keep_old_names(package: str, moved: Mapping[str, str]) -> None:
    """Let each old module name, relative to a package, import the module that has replaced it."""
    for old, new in moved.items():
        sys.modules[f"{package}.{old}"] = importlib.import_module(f"{package}.{new}")
