"""Whole files as users name them: paths, URLs, pipes, devices and file objects."""

from __future__ import annotations

import contextlib
import errno
import io
import mmap
import os
import re
import stat
import warnings
from pathlib import Path
from typing import IO, Any

import numpy as np

from gradwire import _core
from gradwire._storage.files import local_path, url_of, write_atomically
from gradwire._tensors.arrays import Bytes
from gradwire._tensors.places import errors_name
from gradwire._weights.backends import FsspecStore, resolve_url
from gradwire._weights.store import file_errors
from gradwire.errors import ArgumentError, CorruptError, FileError, TruncatedError

type File = str | os.PathLike[str] | IO[bytes]

_DESCRIPTOR = re.compile(r"/dev/std(out|err)|(/dev|/proc/[^/]+)/fd/\d+")
_TELLING_EXTENSIONS = (".safetensors", ".npy", ".npz", ".pt", ".pth", ".ckpt")
_START_BYTES = 64
_PIECE_BYTES = 1 << 24
_COMPRESS_IT = "; read it with its own library, or convert it with `gradwire compress`"
#: Offset, first bytes, and what to say of a file that has them.
_OTHER_FORMATS = (
    (0, b"version https://git-lfs", "a Git LFS pointer; fetch the data with `git lfs pull`"),
    (0, b"PK\x03\x04", f"a zip file, as from torch.save or numpy.savez{_COMPRESS_IT}"),
    (0, b"\x93NUMPY", f"a .npy file{_COMPRESS_IT}"),
    (7, b'\0{"', f"a .safetensors file{_COMPRESS_IT}"),
)


def name_of(file: Any) -> str:
    """What errors call a file. Raises ArgumentError for what is none."""
    if _is_path(file):
        if "\0" not in (name := os.fsdecode(file)):
            return name
    elif isinstance(file, io.TextIOBase):
        raise ArgumentError("the file object is in text mode; open it with 'rb' or 'wb'")
    elif hasattr(file, "read") or hasattr(file, "write"):
        own = getattr(file, "name", None)
        return own if isinstance(own, str) else f"<{type(file).__name__}>"
    raise ArgumentError(
        f"path must be a path, a URL or a binary file object, got {type(file).__name__}; "
        "for frames in memory use compress_batch and decompress_batch"
    )


def read_file(file: Any) -> Bytes:
    """The content of a .gw file: mapped if it is a regular one, else read to its end."""
    if not _is_path(file):
        return _read_stream(file)
    fs, path = _resolve(file)
    if fs is not None:
        with file_errors(name_of(file)):
            fs.invalidate_cache()
            content = fs.cat_file(path)
        _check_start(content[:_START_BYTES])
        return np.frombuffer(content, np.uint8)
    with open(_open_model(path) if os.path.isdir(path) else path, "rb") as opened:
        status = os.fstat(opened.fileno())
        if not stat.S_ISREG(status.st_mode) or status.st_size == 0:
            return _read_stream(opened)
        # Never closed by hand: it goes with the last array that looks at it.
        mapped = mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ)
    _check_start(mapped[:_START_BYTES])
    return np.frombuffer(mapped, np.uint8)


def _open_model(folder: str) -> int:
    """A descriptor of the weights in a folder of save_checkpoint, which outlasts later saves."""
    descriptor, warning = _core.open_trained_model(folder)
    if descriptor < 0:
        hint = warning or "name a .gw file in it, or read a version store with WeightSubscriber"
        raise FileError(errno.EISDIR, f"{os.strerror(errno.EISDIR)}; {hint}", folder)
    if warning:
        warnings.warn(warning, stacklevel=4)
    return descriptor


def write_file(file: Any, data: memoryview, source: Any = None) -> None:
    """Replace a regular file atomically, and write through anything else.

    source: the file that the data are made from; the new one is open to no more users.
    """
    name = name_of(file)
    if not _is_path(file):
        with file_errors(name):
            _write_stream(file, data)
        return
    with errors_name(name):
        if name.endswith("/"):
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
        fs, path = _resolve(file)
        if fs is not None:
            folder, _, leaf = path.rpartition("/")
            FsspecStore(fs, folder).write(leaf, bytes(data))
        elif _is_stream(path):
            with open(path, "wb") as opened:
                _write_stream(opened, data)
        else:
            target = os.path.realpath(path) if os.path.islink(path) else path
            if os.path.islink(target):
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            write_atomically(Path(target), data, _local_files(source), may_overwrite=True)


def warn_if_misnamed(file: Any, extension: str) -> None:
    """Warn if the name of a file in the format of ``extension`` promises another one."""
    suffix = os.path.splitext(name_of(file))[1].lower().replace(".sft", ".safetensors")
    if _is_path(file) and suffix != extension and suffix in _TELLING_EXTENSIONS:
        warnings.warn(
            f"{name_of(file)} is a {extension} file, but is named like a {suffix} file",
            stacklevel=3,
        )


def _local_files(file: Any) -> list[Path]:
    """The path of a file or of an open file object, if it has a local one."""
    name = file if _is_path(file) else getattr(file, "name", None)
    return [local_path(name)] if _is_path(name) and url_of(name) is None else []


def _is_path(file: Any) -> bool:
    return isinstance(file, str | bytes | os.PathLike)


def _resolve(path: Any) -> tuple[Any, str]:
    """The fsspec file system, None for the local one, and the path within it."""
    url = url_of(path)
    return (None, str(local_path(path))) if url is None else resolve_url(url)


def _is_stream(path: str) -> bool:
    """Whether renaming another file to this path would miss the reader. A folder fails to open."""
    is_descriptor = bool(_DESCRIPTOR.fullmatch(os.path.abspath(path)))
    return is_descriptor or (os.path.exists(path) and not os.path.isfile(path))


def _read_stream(file: Any) -> Bytes:
    content = bytearray()

    def read_piece(size: int) -> bool:
        with file_errors(name_of(file)):
            piece = file.read(size)
            content.extend(piece)
        return bool(piece)

    while len(content) < _START_BYTES and read_piece(_START_BYTES):
        pass
    _check_start(bytes(content))
    with contextlib.suppress(TruncatedError):  # what is no frame may be a device that never ends
        _core.is_archive(np.frombuffer(bytes(content), np.uint8))
    while read_piece(_PIECE_BYTES):
        pass
    return np.frombuffer(content, np.uint8)


def _write_stream(file: Any, data: memoryview) -> None:
    while data:
        piece = bytes(data[:_PIECE_BYTES])
        count = file.write(piece)
        # A raw file may take only a part, or nothing if it does not block. Others return no count.
        if count is None and not isinstance(file, io.RawIOBase):
            count = len(piece)
        if not count:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        data = data[count:]
    if hasattr(file, "flush"):
        file.flush()


def _check_start(start: bytes) -> None:
    if not start:
        raise TruncatedError("the file is empty")
    for offset, magic, what in _OTHER_FORMATS:
        if start.startswith(magic, offset):
            raise CorruptError(f"not a .gw file but {what}")
