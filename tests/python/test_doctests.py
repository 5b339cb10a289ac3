"""The examples in the package's docstrings run."""

from __future__ import annotations

import doctest
import importlib
import pkgutil

import gradwire

MODULES = ["gradwire"] + [
    f"gradwire.{module.name}"
    for module in pkgutil.iter_modules(gradwire.__path__)
    if module.name not in ("_core", "torch")  # torch: see tests/python/torch
]
MODULES += [f"gradwire._weights.{name}" for name in ("patch", "publisher", "subscriber")]


def test_docstring_examples_run() -> None:
    results = {name: doctest.testmod(importlib.import_module(name)) for name in MODULES}
    assert [name for name, result in results.items() if result.failed] == []
    assert sum(result.attempted for result in results.values()) > 0


def test_public_names_have_docstrings() -> None:
    bare = [
        name
        for name in gradwire.__all__
        if not name.startswith("__") and not getattr(gradwire, name).__doc__
    ]
    assert not bare
