"""Locks a local checkpoint, and replaces its files as a plan says."""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import warnings
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO

from gradwire import _core
from gradwire._storage.files import replacing, staged
from gradwire._storage.places import errors_name
from gradwire._weights.checkpoint import Checkpoint, Plan, is_folder
from gradwire._weights.continuation import Continuation


class CheckpointWriter:
    """A context in which no other writer changes the file or folder ``path``."""

    def __init__(self, path: Path) -> None:
        self._path, self._is_folder, self._is_new = path, is_folder(path), not path.exists()
        self._lock = _core.CheckpointLock(path, self._is_folder)
        self._folder: _core.OutputFolder | None = None

    def __enter__(self) -> CheckpointWriter:
        try:
            self._acquire()
        except BaseException:
            self._lock.release()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._lock.release()  # The lock file must be gone before the folder becomes read-only.
        if self._folder is not None:
            if kind is None:
                self._folder.finish()
            self._folder.restore_modes()

    def write(self, checkpoint: Checkpoint, version: Continuation, plan: Plan) -> None:
        """Replace the files that differ, all together."""
        _warn(plan.files.warnings)
        if self._is_folder and self._folder is None:
            self._open_folder(plan)
        with replacing(self._path if self._is_folder else "") as files:
            for relative, origin in plan.copied.items():
                with open(origin, "rb") as source, self._staged(files, relative, plan) as file:
                    shutil.copyfileobj(source, file)
            for path, shard in plan.shards.items():
                if not checkpoint.has_shard(path, shard, version):
                    with self._staged(files, Path(path.name), plan) as file:
                        file.write(shard.header)
                        for part in shard.parts:
                            file.write((version.read(part) if isinstance(part, str) else part).data)
            for published in plan.published:
                if not published.is_at(self._path / published.path, version):
                    mode = None if published.is_main else published.mode
                    with self._staged(files, published.path, plan, mode) as file:
                        file.writelines(piece.data for piece in published.content(version))
                        if not published.is_main:
                            _set_time(file, published.modified_ns)
            for path in plan.files.obsolete:
                files.add_obsolete(path)
            _warn(files.spare_mounted())

    def _acquire(self) -> None:
        # A warning would be shown only once, and a filter could turn the wait into an error.
        logger = logging.getLogger("gradwire")
        self._lock.acquire(lambda text: logger.warning("gradwire: %s: %s", self._path, text))

    def _open_folder(self, plan: Plan) -> None:
        self._folder = _core.OutputFolder(self._path, plan.layout)
        if plan.files.access_like:
            self._folder.inherit_access()
        elif self._is_new:
            self._folder.adopt_root()
        self._folder.prepare(".")
        self._acquire()  # A read-only folder could not have a lock file until now.
        self._folder.create_empty()

    @contextlib.contextmanager
    def _staged(
        self, files: _core.StagedFiles, relative: Path, plan: Plan, mode: int | None = None
    ) -> Iterator[IO[bytes]]:
        if self._folder is not None:
            path = self._folder.prepare(relative)
        else:
            path = self._path.resolve() if self._path.is_symlink() else self._path
        like = plan.files.access_like
        with errors_name(path), staged(files, path, like=like, mode=mode, is_locked=True) as file:
            yield file


def _set_time(file: IO[bytes], nanoseconds: int) -> None:
    file.flush()
    with contextlib.suppress(OSError):  # Some file systems have no settable times.
        os.utime(file.fileno(), ns=(nanoseconds, nanoseconds))


def _warn(messages: Iterable[tuple[Path, str]]) -> None:
    for path, text in messages:
        warnings.warn(f"{path}: {text}", stacklevel=2)
