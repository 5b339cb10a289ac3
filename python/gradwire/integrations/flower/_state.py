"""Where a client keeps its weights and residuals between messages.

Flower saves ``context.state`` as one protobuf message, which cannot exceed 2 GiB, and ends the
process five seconds after the reply. A large state therefore goes into a file.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
import zipfile
from functools import partial
from pathlib import Path
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Context

from gradwire.errors import FileError

_WEIGHTS, _RESIDUALS, _IN_FILE = "gradwire.weights.", "gradwire.residuals", "gradwire.file"
_FOLDER_KEY = "gradwire-state-dir"
_MOST_CONTEXT_BYTES = 128 << 20
_EXPIRY_S = 7 * 24 * 3600  # a client is not told when a run ends


class ClientState:
    """Read from the context or its file. A missing or damaged file is an empty state."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.weights: dict[str, ArrayRecord] = {
            key.removeprefix(_WEIGHTS): record
            for key, record in context.state.items()
            if key.startswith(_WEIGHTS)
        }
        self.residuals: dict[str, Any] = dict(context.state.get(_RESIDUALS, {}))
        if _IN_FILE in context.state:
            with contextlib.suppress(OSError, zipfile.BadZipFile, KeyError):
                self._read(self._path())

    def save(self) -> None:
        """Raises FileError."""
        state = self._context.state
        size = sum(record.count_bytes() for record in self.weights.values())
        size += sum(len(value) for value in self.residuals.values() if isinstance(value, bytes))
        try:
            if size > _MOST_CONTEXT_BYTES:
                self._write(self._path())
                records = {_IN_FILE: ConfigRecord()}
            else:
                if _IN_FILE in state:
                    self._path().unlink(missing_ok=True)
                records = {_WEIGHTS + key: record for key, record in self.weights.items()}
                records[_RESIDUALS] = ConfigRecord(self.residuals)
        except OSError as error:
            raise FileError(
                f"cannot save the client's state of {size} bytes: {error}. Set {_FOLDER_KEY} in "
                "the node's config to a writable folder"
            ) from error
        for key in [key for key in state if key.startswith((_WEIGHTS, _RESIDUALS, _IN_FILE))]:
            del state[key]
        state.update(records)

    def _path(self) -> Path:
        context = self._context
        home = Path(os.environ.get("FLWR_HOME") or "~/.flwr")
        folder = Path(context.node_config.get(_FOLDER_KEY, home / "gradwire")).expanduser()
        # The runs of a series share their context.
        return folder / f"{context.node_id}-{context.series_id or context.run_id}.gwstate"

    def _write(self, path: Path) -> None:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        for other in path.parent.glob("*.gwstate*"):
            with contextlib.suppress(OSError):  # another client may remove it first
                if other.stat().st_mtime < time.time() - _EXPIRY_S:
                    other.unlink()
        unfinished = path.with_suffix(".gwstate-tmp")
        # Residuals tell of the client's data, and the folder may be a shared one.
        unfinished.unlink(missing_ok=True)
        private = partial(os.open, mode=0o600)
        with open(unfinished, "xb", opener=private) as file, zipfile.ZipFile(file, "w") as archive:

            def add(data: bytes) -> str:
                member = str(len(archive.filelist))
                archive.writestr(member, data)
                return member

            weights = {
                key: {name: (a.dtype, a.shape, a.stype, add(a.data)) for name, a in record.items()}
                for key, record in self.weights.items()
            }
            plain = {key: v for key, v in self.residuals.items() if not isinstance(v, bytes)}
            residuals = {key: add(v) for key, v in self.residuals.items() if key not in plain}
            archive.writestr("index", json.dumps([weights, plain, residuals]))
        unfinished.replace(path)

    def _read(self, path: Path) -> None:
        with zipfile.ZipFile(path) as archive:
            weights, plain, residuals = json.loads(archive.read("index"))
            self.residuals = plain | {key: archive.read(at) for key, at in residuals.items()}
            for key, arrays in weights.items():
                self.weights[key] = ArrayRecord(
                    {
                        name: Array(dtype, tuple(shape), stype, archive.read(member))
                        for name, (dtype, shape, stype, member) in arrays.items()
                    }
                )
