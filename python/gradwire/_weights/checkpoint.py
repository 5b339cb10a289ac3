"""What the library's updater of local checkpoints calls."""

from __future__ import annotations

import logging
import warnings
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from gradwire._tensors.arrays import Bytes
from gradwire._weights.store import Store, file_errors


@dataclass
class UpdateCallbacks:
    store: Store

    def fetch(self, name: str) -> Bytes:
        with file_errors(name):
            return np.frombuffer(self.store.read(name), np.uint8)

    def fetch_start(self, name: str) -> Bytes:
        with file_errors(name):
            return np.frombuffer(self.store._read_start(name, 32), np.uint8)

    def warn(self, path: Path, text: str) -> None:
        warnings.warn(f"{path}: {text}", stacklevel=3)

    def announce_wait(self, path: Path, text: str) -> None:
        # A warning would be shown only once, and a filter could turn the wait into an error.
        logging.getLogger("gradwire").warning("gradwire: %s: %s", path, text)
