"""Compression of gradients and other neural network tensors: lossless, or by lossy methods.

>>> import gradwire, numpy as np
>>> gradient = np.random.default_rng(1).normal(0, 1e-3, (64, 256)).astype(np.float32)
>>> frame = gradwire.compress(gradient, level=2)
>>> restored = gradwire.decompress(frame)
>>> restored.tobytes() == gradient.tobytes()
True

One tensor: ``compress``, ``decompress``, ``apply``, ``info``, ``compress_lossy``; many:
``compress_batch``, ``decompress_batch``, ``apply_batch``; files: ``save``, ``load``, ``open``; in a
loop: ``Compressor``, ``Decompressor``; weights that others follow: ``WeightPublisher``,
``WeightSubscriber``, ``to_sparse_patch``. All errors are ``GradwireError``.
"""

import importlib as _importlib
from typing import TYPE_CHECKING

from gradwire._coding.codec import (
    TensorInfo,
    apply,
    compress,
    compress_bound,
    decompress,
    info,
    lossless_methods,
    order0_bound,
    zero_share,
)
from gradwire._coding.contexts import Compressor, Decompressor
from gradwire._coding.gennorm import GennormFit, fit_gennorm
from gradwire._coding.lossy import LossyReport, compress_lossy, lossy_methods
from gradwire._core import version as _version
from gradwire._moved import keep_old_names as _keep_old_names
from gradwire.errors import (
    ArgumentError,
    CorruptError,
    FileError,
    GradwireError,
    LimitError,
    TransportError,
    TruncatedError,
    UnsupportedError,
)

if TYPE_CHECKING:
    from gradwire._storage.archives import (
        apply_batch,
        compress_batch,
        decompress_batch,
        info_batch,
        load,
        open,
        save,
    )
    from gradwire._storage.lazy import Archive, LazyTensor
    from gradwire._weights.group_store import ProcessGroupStore
    from gradwire._weights.patch import SparsePatch, to_sparse_patch
    from gradwire._weights.publisher import PublishReport, WeightPublisher
    from gradwire._weights.store import Store
    from gradwire._weights.subscriber import UpdateReport, WeightSubscriber
else:
    # Files and stores need much of the standard library, so they are imported at their first use.
    _DEFERRED = {
        "_storage.archives": (
            "apply_batch compress_batch decompress_batch info_batch load open save"
        ),
        "_storage.lazy": "Archive LazyTensor",
        "_weights.group_store": "ProcessGroupStore",
        "_weights.patch": "SparsePatch to_sparse_patch",
        "_weights.publisher": "PublishReport WeightPublisher",
        "_weights.store": "Store",
        "_weights.subscriber": "UpdateReport WeightSubscriber",
    }

    def __getattr__(name: str) -> object:
        for module, names in _DEFERRED.items():
            if name in names.split():
                value = getattr(_importlib.import_module(f"{__name__}.{module}"), name)
                return globals().setdefault(name, value)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


__version__ = _version()
_keep_old_names(
    __name__,
    {
        "_codec": "_coding.codec",
        "_lossy": "_coding.lossy",
        "_publisher": "_weights.publisher",
        "_subscriber": "_weights.subscriber",
    },
)

__all__ = [
    "Archive",
    "ArgumentError",
    "Compressor",
    "CorruptError",
    "Decompressor",
    "FileError",
    "GennormFit",
    "GradwireError",
    "LazyTensor",
    "LimitError",
    "LossyReport",
    "ProcessGroupStore",
    "PublishReport",
    "SparsePatch",
    "Store",
    "TensorInfo",
    "TransportError",
    "TruncatedError",
    "UnsupportedError",
    "UpdateReport",
    "WeightPublisher",
    "WeightSubscriber",
    "__version__",
    "apply",
    "apply_batch",
    "compress",
    "compress_batch",
    "compress_bound",
    "compress_lossy",
    "decompress",
    "decompress_batch",
    "fit_gennorm",
    "info",
    "info_batch",
    "load",
    "lossless_methods",
    "lossy_methods",
    "open",
    "order0_bound",
    "save",
    "to_sparse_patch",
    "zero_share",
]
