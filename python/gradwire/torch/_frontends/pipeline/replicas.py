"""Averages gradients over the replicas of a stage."""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist

from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Arguments
from gradwire.torch._layout import BucketTensor, Layout, dtype_name
from gradwire.torch._packing import pack, unpack
from gradwire.torch._session.joining import open_session
from gradwire.torch._session.transfer import Scale

_BUCKET_BYTES = 25 * 2**20  # as in DDP


class Replicas:
    def __init__(
        self,
        tensors: Mapping[str, torch.Tensor],
        spec: str,
        group: dist.ProcessGroup,
        connections: int | None,
    ) -> None:
        """tensors: this rank's part of each parameter."""
        self.session = open_session(group, Arguments(spec, connections=connections), recovers=True)
        self._tensors = {_saved_name(name): tensor for name, tensor in tensors.items()}
        self.lossy = self.session.track(Names.from_mapping(self._tensors))
        self._buckets: list[list[str]] = []
        size, dtype = 0, None
        for name, tensor in sorted(tensors.items(), key=lambda item: str(item[1].dtype)):
            if size >= _BUCKET_BYTES or tensor.dtype != dtype:
                self._buckets.append([])
                size, dtype = 0, tensor.dtype
            self._buckets[-1].append(name)
            size += tensor.nbytes

    def average(self, gradients: Mapping[str, torch.Tensor]) -> None:
        session, flats = self.session, []
        for index, names in enumerate(self._buckets):
            flats.append(flat := pack(gradients[name] for name in names))
            tensors = tuple(BucketTensor(tuple(gradients[name].shape)) for name in names)
            layout = Layout(
                index, dtype_name(flat.dtype), tensors, names=tuple(map(_saved_name, names))
            )
            session.start(layout, flat, average=lambda _: Scale(session.world))
        session.finish_step(flats)
        for names, flat in zip(self._buckets, flats, strict=True):
            unpack(flat, [gradients[name] for name in names])


def _saved_name(name: str) -> str:
    """As checkpoints have it."""
    return name.replace(".", "/")
