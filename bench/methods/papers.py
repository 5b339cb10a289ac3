"""DGC and LGC in plain PyTorch, to tell a defect of the library from a limit of the method.

Bytes are calculated, with 4 per value and 2 per index.
"""

from __future__ import annotations

import math

import torch
from gradwire.torch._experimental.lgc.autoencoder import Autoencoder
from torch.nn import functional

from bench.methods.ranks import Dense, Shapes

_KEEP = 0.001
_WARM_UP, _LEARNING = 200, 300  # steps


class PaperDgc(Dense):
    """Lin et al. 2018: momentum correction, masking and warm-up, with dense vectors."""

    has_momentum = True

    def __init__(self, shapes: Shapes, ranks: int) -> None:
        super().__init__(shapes, ranks)
        self._velocity, self._residual = torch.zeros(2, ranks, sum(self.sizes))
        self._step = 0

    def reduce(self, gradients: torch.Tensor, momentum: float) -> float:
        self._residual += self._velocity.mul_(momentum).add_(gradients)
        buffers = (x.split(self.sizes, -1) for x in (self._velocity, self._residual, gradients[0]))
        gradients[0] = 0
        sent = 0.0
        for index, (shape, *parts) in enumerate(zip(self.shapes.values(), *buffers, strict=True)):
            sent += self._send(index, *parts) if len(shape) > 1 else self._send_all(*parts[1:])
        self._step += 1
        return sent

    def _send(self, index: int, u: torch.Tensor, v: torch.Tensor, mean: torch.Tensor) -> float:
        keep = (0.25, 0.0625, 0.015625, 0.004, _KEEP)[min(4 * self._step // _WARM_UP, 4)]
        count = math.ceil(keep * len(mean))
        chosen = v.abs().topk(count, sorted=False).indices
        mean.index_add_(0, chosen.flatten(), v.gather(1, chosen).flatten() / self.ranks)
        v.scatter_(1, chosen, 0)
        u.scatter_(1, chosen, 0)
        return 6 * count * (self.ranks - 1)

    def _send_all(self, v: torch.Tensor, mean: torch.Tensor) -> float:
        mean.copy_(v.mean(0))
        v.zero_()
        return self.dense_bytes * len(mean) / sum(self.sizes)


class PaperLgc(PaperDgc):
    """Abrahamyan et al. 2021, ring all-reduce, as far as a reimplementation describes it.

    The first layer is dense and the last uses top-k. The others use a leader's indices, and after
    dense and learning steps the autoencoder, whose error is not fed back.
    """

    def __init__(self, shapes: Shapes, ranks: int) -> None:
        super().__init__(shapes, ranks)
        self._network = Autoencoder()
        self._optimizer = torch.optim.SGD(self._network.parameters(), lr=1e-3)
        self._last = max(i for i, shape in enumerate(shapes.values()) if len(shape) > 1)
        self._selected: list[tuple[torch.Tensor, torch.Tensor, torch.Tensor]] = []

    def _send(self, index: int, u: torch.Tensor, v: torch.Tensor, mean: torch.Tensor) -> float:
        if index == 0 or self._step < _WARM_UP:
            return self._send_all(v, mean)
        if index == self._last:
            return self._send_selected() + super()._send(index, u, v, mean)
        leader = v[self._step % self.ranks]
        chosen = leader.abs().topk(math.ceil(_KEEP * len(mean))).indices.sort().values
        self._selected.append((mean, chosen, v[:, chosen]))
        u[:, chosen] = v[:, chosen] = 0
        return 2 * len(chosen) * (self.ranks - 1) / self.ranks

    def _send_selected(self) -> float:
        means, indices, parts = zip(*self._selected, strict=True)
        self._selected = []
        values = torch.cat(parts, 1)
        count, scale = values.shape[1], values.square().mean().sqrt().clamp(min=1e-20)
        padded = functional.pad(values / scale, (0, -count % 16))
        code = self._network.encode(padded[:, None]).mean(0, keepdim=True)
        decoded = self._network.decode(code).flatten()[:count]
        if self._step < _WARM_UP + _LEARNING:
            result, floats = values.mean(0), count
            self._optimizer.zero_grad()
            functional.mse_loss(decoded, result / scale).backward()
            self._optimizer.step()
        else:
            result, floats = decoded.detach() * scale, code.numel()
        pieces = result.split(list(map(len, indices)))
        for mean, chosen, piece in zip(means, indices, pieces, strict=True):
            mean[chosen] = piece
        return self.dense_bytes * int(floats) / sum(self.sizes)
