"""Replaces the activation gradients that a stage sends and receives by low-rank factors."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Any

import torch

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._stats import Counters

Encoders = dict[int, tuple[tuple[int, int], "_core.OptimusEncoder"]]  #: by position in the message
_FACTOR_DTYPES = {
    torch.float32: torch.float32,
    torch.bfloat16: torch.bfloat16,
    torch.float16: torch.float32,  # a factor's values are larger than the gradient's
}


def epilogues(schedule: Any) -> dict[int, set[int]]:
    """For each stage, the micro-batches whose backward pass follows its rank's last forward pass.

    No computation is left to overlap with the transfer of their gradients.
    """
    stages, count = _compat.pipeline_stages(schedule)[0].num_stages, _compat.micro_batches(schedule)
    orders = _compat.pipeline_actions(schedule)
    if not orders:  # a custom schedule that does not list its actions is treated as 1F1B
        return {stage: set(range(count)[stage - stages :]) for stage in range(stages)}
    found: dict[int, set[int]] = {stage: set() for stage in range(stages)}
    for actions in orders:
        for kind, stage, batch in reversed(actions):
            if kind == "FORWARD":
                break
            if kind in ("FULL_BACKWARD", "BACKWARD_INPUT"):
                found[stage].add(batch)
    return found


class Links:
    """Wraps the methods through which a schedule moves one stage's tensors.

    Both ends decide from the schedule and the shape whether a gradient is compressed.
    """

    def __init__(
        self, stage: Any, settings: _core.Optimus, compressed: Mapping[int, set[int]]
    ) -> None:
        """compressed: the micro-batches whose gradients each stage compresses."""
        self.index: int = stage.stage_index
        self.counters = Counters()
        self.encoders: Encoders = {}
        self.loss_scale = 1.0
        self._stage, self._settings, self._compressed = stage, settings, compressed
        self._posted: dict[int, list[tuple[Any, Any]]] = {}
        self._forward_sends, stage.get_fwd_send_ops = stage.get_fwd_send_ops, self._send_outputs
        self._sends, stage.get_bwd_send_ops = stage.get_bwd_send_ops, self._send_gradients
        self._receives, stage.get_bwd_recv_ops = stage.get_bwd_recv_ops, self._receive_gradients
        self._backward, stage.backward_one_chunk = stage.backward_one_chunk, self._run_backward

    @staticmethod
    def wraps(stage: Any) -> bool:
        return isinstance(getattr(stage.get_bwd_send_ops, "__self__", None), Links)

    def close(self) -> None:
        stage = self._stage
        stage.get_fwd_send_ops, stage.get_bwd_send_ops = self._forward_sends, self._sends
        stage.get_bwd_recv_ops, stage.backward_one_chunk = self._receives, self._backward

    def save(self) -> dict[int, Any]:
        return {k: (shape, torch.from_numpy(e.save())) for k, (shape, e) in self.encoders.items()}

    def parse(self, saved: Mapping[int, Any]) -> Encoders:
        encoders: Encoders = {}
        for position, ((rows, columns), data) in saved.items():
            encoder = _core.OptimusEncoder(self._settings, rows, columns)
            encoder.load(data.cpu().numpy())
            encoders[position] = (rows, columns), encoder
        return encoders

    def _send_outputs(self, batch: int) -> Any:
        # PyTorch does not check this. Gloo aborts the receiving process for a longer message, and
        # leaves stale values behind a shorter one.
        ops = self._forward_sends(batch)
        for op, meta in zip(ops, _compat.expected_sends(self._stage), strict=True):
            if (op.tensor.shape, op.tensor.dtype) != (meta.shape, meta.dtype):
                raise ArgumentError(
                    f"stage {self.index}, micro-batch {batch}: an output has shape "
                    f"{tuple(op.tensor.shape)} in {op.tensor.dtype}, but the pipeline's buffers "
                    f"are for {tuple(meta.shape)} in {meta.dtype}; pad or drop uneven batches"
                )
        return ops

    def _send_gradients(self, batch: int) -> Any:
        ops = self._sends(batch)
        for position, op in enumerate(ops):
            gradient, began = op.tensor, time.monotonic()
            if count := self._factor_values(gradient, self.index, batch):
                op.tensor = self._encode(position, gradient, count)
            self.counters.add_message(gradient.nbytes, op.tensor.nbytes, time.monotonic() - began)
        return ops

    def _encode(self, position: int, gradient: Any, count: int) -> Any:
        shape = _matrix_shape(gradient)
        if position not in self.encoders or self.encoders[position][0] != shape:
            self.encoders[position] = shape, _core.OptimusEncoder(self._settings, *shape)
        values = gradient.detach().float().contiguous().view(shape)
        factors = values.new_empty(count)
        self.encoders[position][1].encode(values.numpy(), factors.numpy(), self.loss_scale)
        return factors.to(_FACTOR_DTYPES[gradient.dtype])

    def _receive_gradients(self, batch: int) -> Any:
        ops = self._receives(batch)
        # Only schedules with one stage per rank allow connections that skip stages.
        one_per_rank = self._stage.num_stages == self._stage.group_size
        for op in ops:
            gradient, sender = op.tensor, op.group_peer if one_per_rank else self.index + 1
            if count := self._factor_values(gradient, sender, batch):
                op.tensor = gradient.new_empty(count, dtype=_FACTOR_DTYPES[gradient.dtype])
                self._posted.setdefault(batch, []).append((op.tensor, gradient.detach()))
        return ops

    def _run_backward(self, batch: int, *args: Any, **kwargs: Any) -> Any:
        for factors, gradient in self._posted.pop(batch, ()):
            values = gradient.float().contiguous()
            matrix = values.view(_matrix_shape(values))
            self._settings.decode(factors.float().numpy(), matrix.numpy())
            gradient.copy_(values)
        return self._backward(batch, *args, **kwargs)

    def _factor_values(self, gradient: Any, sender: int, batch: int) -> int:
        is_matrix = gradient.ndim > 1 and gradient.dtype in _FACTOR_DTYPES
        if not is_matrix or batch not in self._compressed.get(sender, ()):
            return 0
        return self._settings.factor_values(*_matrix_shape(gradient))


def _matrix_shape(gradient: Any) -> tuple[int, int]:
    return math.prod(gradient.shape[:-1]), gradient.shape[-1]
