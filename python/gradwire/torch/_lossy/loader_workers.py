"""Frees the training state in the forked workers of data loaders.

A forked process keeps an old copy of every page that its parent rewrites. A data loader's worker
lives for many steps and never reads that state. Any other child keeps it, since it may save it.
"""

import os
import sys
import traceback

from gradwire import _core
from gradwire.torch._lossy import mapped

_LOADER_PACKAGES = ("torch.utils.data.", "torchdata.")


def watch_forks() -> None:
    if sys.platform == "linux":
        os.register_at_fork(after_in_child=_release_if_in_worker)


def _release_if_in_worker() -> None:
    # PyTorch has not yet set up the worker, but the child has the stack that has forked it.
    frames = traceback.walk_stack(sys._getframe())
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in frames)
    if any(name.startswith(_LOADER_PACKAGES) for name in modules):
        _core.release_in_child()
        mapped.release_in_child()
