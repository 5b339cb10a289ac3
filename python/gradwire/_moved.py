"""Pickles name the module of each class, so modules that have moved keep their old names."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping
from types import ModuleType


class _OldName(ModuleType):
    """This imports the new module only when one of its names is asked for."""

    def __init__(self, old: str, new: str) -> None:
        super().__init__(old)
        self.__new = new

    def __getattr__(self, name: str) -> object:
        if name.startswith("__"):  # Tools such as `inspect` ask every module for `__file__`.
            raise AttributeError(name)
        return getattr(importlib.import_module(self.__new), name)


def keep_old_names(package: str, moved: Mapping[str, str]) -> None:
    """Let each old module name, relative to a package, import the module that has replaced it."""
    for old, new in moved.items():
        sys.modules[f"{package}.{old}"] = _OldName(f"{package}.{old}", f"{package}.{new}")
