"""Other lossless codecs, to compare with: what they make of tensors, and back.

In: tensors as raw bits. Out: frames, or their bytes, without any header of a file.
Each peer codes in one thread. Those that are not installed are left out; PEERS names their
packages, bench/codec/requirements.txt the versions that are measured.
"""

from __future__ import annotations

import importlib
import importlib.metadata
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple
from unittest import mock

import numpy as np
from numpy.typing import NDArray

from bench.codec import planes
from bench.codec.htscodecs import Rans
from bench.common.samples import Tensor

Bits = NDArray[Any]

FLOATS = {"BF16": "bfloat16", "F16": "float16", "F32": "float32"}
NUMPY_FLOATS = {"F16": np.float16, "F32": np.float32}
ITEMSIZE = {"BF16": 2, "F16": 2, "F32": 4}
SMALL_BYTES = 1 << 16  #: tensors below this are always joined: they cost more calls than they gain


class Piece(NamedTuple):
    """What a peer is given in one call: values in one dimension, as raw bits."""

    bits: Bits
    dtype: str  # in safetensors' spelling, such as "BF16"


class Peer(NamedTuple):
    encode: Callable[[Bits, str], Any]  # raw bits and their dtype -> a frame, of which len() counts
    decode: Callable[[Any, str], Any]  # a frame and the dtype -> the bytes, in any buffer
    dtypes: tuple[str, ...] = tuple(FLOATS)


def on_planes(encode: Callable[[Any], Any], decode: Callable[[Any], Any]) -> Peer:
    """Make a peer of a codec of bytes: it gets byte planes."""
    return Peer(
        lambda bits, dtype: encode(planes.split(bits)),
        lambda frame, dtype: planes.join(decode(frame), ITEMSIZE[dtype]),
    )


def zstd_planes(level: int) -> Peer:
    import zstandard

    compressor = zstandard.ZstdCompressor(level=level)
    return on_planes(compressor.compress, zstandard.ZstdDecompressor().decompress)


def lz4_planes() -> Peer:
    block = importlib.import_module("lz4.block")
    return on_planes(block.compress, block.decompress)


def rans_planes() -> Peer:
    rans = Rans()
    return Peer(
        lambda bits, dtype: rans.encode(planes.split(bits), bits.itemsize),
        lambda frame, dtype: planes.join(rans.decode(frame, ITEMSIZE[dtype]), ITEMSIZE[dtype]),
    )


def blosc2(codec: str, filter_name: str) -> Peer:
    """Level 1: on gradients higher ones are slower and no smaller."""
    module = importlib.import_module("blosc2")
    module.set_nthreads(1)
    options = {"clevel": 1, "codec": module.Codec[codec], "filter": module.Filter[filter_name]}
    return Peer(
        lambda bits, dtype: module.compress(bits, typesize=bits.itemsize, **options),
        lambda frame, dtype: module.decompress(frame),
    )


def pcodec() -> Peer:
    from pcodec import ChunkConfig, standalone

    config = ChunkConfig(compression_level=8)

    def encode(bits: Bits, dtype: str) -> Any:
        values = bits.view(NUMPY_FLOATS[dtype]) if dtype in NUMPY_FLOATS else bits
        return standalone.simple_compress(values, config)

    return Peer(encode, lambda frame, dtype: standalone.simple_decompress(frame))


def zipnn() -> Peer:
    """It changes its input, so it gets a copy."""
    # Its lossy functions, which are not timed, have a decorator that PyTorch 2.16 lacks.
    with mock.patch("torch.jit.script", lambda function: function, create=True):
        make = importlib.import_module("zipnn").ZipNN
    codecs = {
        dtype: make(bytearray_dtype=name, input_format="byte", threads=1)
        for dtype, name in FLOATS.items()
    }
    return Peer(
        lambda bits, dtype: codecs[dtype].compress(bytearray(bits)),
        lambda frame, dtype: codecs[dtype].decompress(frame),
    )


def openzl_generic() -> Peer:
    zl = importlib.import_module("openzl.ext")
    return _openzl(zl, lambda compressor, dtype: zl.graphs.Compress()(compressor))


def openzl_float() -> Peer:
    """Signs, fractions and exponents apart, exponents by finite state entropy."""
    zl = importlib.import_module("openzl.ext")
    nodes = {
        "BF16": zl.nodes.BFloat16Deconstruct,
        "F16": zl.nodes.Float16Deconstruct,
        "F32": zl.nodes.Float32Deconstruct,
    }

    def graph(compressor: Any, dtype: str) -> Any:
        rest = zl.graphs.Compress()(compressor)
        exponents = zl.graphs.Fse()(compressor)
        return nodes[dtype]()(compressor, sign_frac=rest, exponent=exponents)

    return _openzl(zl, graph)


def _openzl(zl: Any, graph: Callable[[Any, str], Any]) -> Peer:
    def context(dtype: str) -> Any:
        compressor, made = zl.Compressor(), zl.CCtx()
        compressor.select_starting_graph(graph(compressor, dtype))
        made.set_parameter(zl.CParam.StickyParameters, 1)
        made.set_parameter(zl.CParam.FormatVersion, zl.MAX_FORMAT_VERSION)
        made.ref_compressor(compressor)
        return made

    encoders, decoder = {dtype: context(dtype) for dtype in FLOATS}, zl.DCtx()
    return Peer(
        lambda bits, dtype: encoders[dtype].compress([zl.Input(zl.Type.Numeric, bits)]),
        lambda frame, dtype: decoder.decompress(frame)[0].content.as_nparray(),
    )


def fpzip() -> Peer:
    """It writes behind its memory where values do not get smaller; gradients do."""
    module = importlib.import_module("fpzip")
    return Peer(
        lambda bits, dtype: module.compress(bits.view(np.float32), precision=0),
        lambda frame, dtype: module.decompress(frame),
        ("F32",),
    )


def zfp_reversible() -> Peer:
    module = importlib.import_module("zfpy")
    return Peer(
        lambda bits, dtype: module.compress_numpy(bits.view(np.float32)),
        lambda frame, dtype: module.decompress_numpy(frame),
        ("F32",),
    )


class Source(NamedTuple):
    package: str
    make: Callable[[], Peer]
    is_debian: bool = False  # or from PyPI

    def install(self) -> str:
        return f"{'apt' if self.is_debian else 'pip'} install {self.package}"

    def version(self) -> str:
        if not self.is_debian:
            return importlib.metadata.version(self.package)
        query = ["dpkg-query", "--show", "--showformat=${Version}", self.package]
        return subprocess.run(query, check=True, capture_output=True, text=True).stdout


PEERS = {
    "zstd-1 planes": Source("zstandard", lambda: zstd_planes(1)),
    "zstd-3 planes": Source("zstandard", lambda: zstd_planes(3)),
    "zstd-9 planes": Source("zstandard", lambda: zstd_planes(9)),
    "zstd-19 planes": Source("zstandard", lambda: zstd_planes(19)),
    "lz4 planes": Source("lz4", lz4_planes),
    "rANS planes": Source("libhtscodecs2", rans_planes, is_debian=True),
    "blosc2 zstd": Source("blosc2", lambda: blosc2("ZSTD", "SHUFFLE")),
    "blosc2 lz4": Source("blosc2", lambda: blosc2("LZ4", "BITSHUFFLE")),
    "pcodec 8": Source("pcodec", pcodec),
    "zipnn": Source("zipnn", zipnn),
    "openzl float": Source("openzl", openzl_float),
    "openzl generic": Source("openzl", openzl_generic),
    "fpzip": Source("fpzip", fpzip),
    "zfp reversible": Source("zfpy", zfp_reversible),
}
SLOW = ("zstd-19 planes", "openzl generic")  #: below 20 MB/s; for sizes only


def installed_peers() -> dict[str, Peer]:
    """Return the peers of which the package is there."""
    found = {}
    for name, source in PEERS.items():
        try:
            found[name] = source.make()
        except (ImportError, OSError):
            continue
    return found


def groupings(tensors: Iterable[Tensor]) -> list[list[Piece]]:
    """Two ways to hand tensors over: large ones apart and the rest joined by dtype, or all joined.

    Coders with a table for each call are smaller with the first, those that look for repeated bytes
    mostly with the second.
    """
    pieces = [Piece(tensor.bits.flatten(), tensor.dtype) for tensor in tensors if tensor.bits.size]
    large = [piece for piece in pieces if piece.bits.nbytes >= SMALL_BYTES]
    small = [piece for piece in pieces if piece.bits.nbytes < SMALL_BYTES]
    return [large + _joined(small), _joined(pieces)]


def _joined(pieces: list[Piece]) -> list[Piece]:
    dtypes = sorted({piece.dtype for piece in pieces})
    return [
        Piece(np.concatenate([piece.bits for piece in pieces if piece.dtype == dtype]), dtype)
        for dtype in dtypes
    ]


def size_of(peer: Peer, pieces: list[Piece]) -> int | None:
    """Return the bytes of all frames; None if the peer does not take the dtype, or fails."""
    if any(piece.dtype not in peer.dtypes for piece in pieces):
        return None
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return sum(len(peer.encode(*piece)) for piece in pieces)
    except Exception as error:  # peers raise what they like; one that fails does not count
        print(f"a peer failed: {type(error).__name__}: {error}", file=sys.stderr)
        return None


def smallest_size(peer: Peer, tensors: Iterable[Tensor]) -> int | None:
    """Return the bytes of a peer by the grouping that suits it; None if it fails."""
    sizes = [size_of(peer, pieces) for pieces in groupings(tensors)]
    return min((size for size in sizes if size is not None), default=None)


def peer_sizes(peers: dict[str, Peer], tensors: list[Tensor]) -> dict[str, int]:
    """Return the bytes of each peer that could code the tensors."""
    sizes = {name: smallest_size(peer, tensors) for name, peer in peers.items()}
    return {name: size for name, size in sizes.items() if size is not None}
