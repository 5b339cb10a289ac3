"""The files in which the other ranks leave their states beside a checkpoint of rank 0.

Like Lightning's checkpoints, they may lie on any file system of fsspec.
"""

from __future__ import annotations

import logging
import os
from typing import Any

import torch
import torch.distributed as dist
from fsspec.core import url_to_fs

_logger = logging.getLogger("gradwire.torch")


def folder_beside(checkpoint_path: Any, name: str) -> str:
    return os.path.join(os.path.dirname(checkpoint_path), name)


def write(folder: str, state: dict[str, Any]) -> None:
    """A failure only warns, because it must not end the job while rank 0 writes the checkpoint."""
    rank = dist.get_rank()
    try:
        files, path = _locate(folder, rank)
        files.makedirs(os.path.dirname(path), exist_ok=True)
        with files.open(f"{path}.tmp", "wb") as file:
            torch.save({"world": dist.get_world_size(), "state": state}, file)
        files.mv(f"{path}.tmp", path)
    except (OSError, RuntimeError) as error:  # torch.save reports a full disk by the latter.
        _logger.warning("rank %d cannot save its residuals in %s: %s", rank, folder, error)


def read(folder: str, rank: int) -> Any:
    """Return None if the rank has left no file."""
    files, path = _locate(folder, rank)
    if not files.exists(path):
        return None
    with files.open(path, "rb") as file:
        return torch.load(file, "cpu", weights_only=True)


def _locate(folder: str, rank: int) -> tuple[Any, str]:
    files, path = url_to_fs(os.path.join(folder, f"gradwire_state_{rank}.pt"))
    return files, path
