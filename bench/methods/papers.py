"""DGC and LGC in plain PyTorch, to tell a defect of the library from a limit of the method.

Bytes are calculated, with 4 per value and 2 per index.
"""

from __future__ import annotations

import math

import torch
from gradwire.torch._compare.replica import Replica
from torch.nn import functional

from bench.methods.ranks import Dense
from testbed.autoencoder import Autoencoder

_KEEP = 0.001
_WARM_UP, _LEARNING = 200, 300  # steps
_LGC_CHANGES = {"perfect", "zeros", "adam", "topk", "floor"}


class PaperDgc(Dense):
    """Lin et al. 2018: momentum correction, masking and warm-up, with dense vectors."""

    def __init__(self, replica: Replica, ranks: int) -> None:
        super().__init__(replica, ranks)
        self._velocity, self._residual = torch.zeros(2, ranks, sum(self.sizes))
        self._min_count = 0
        options = replica.optimizers[0].param_groups[0]
        self.momentum, options["momentum"] = options.get("momentum", 0.0), 0

    def reduce(self, gradients: torch.Tensor) -> float:
        self._residual += self._velocity.mul_(self.momentum).add_(gradients)
        buffers = (x.split(self.sizes, -1) for x in (self._velocity, self._residual, gradients[0]))
        gradients[0] = 0
        sent = 0.0
        for index, (shape, *parts) in enumerate(zip(self.shapes, *buffers, strict=True)):
            sent += self._send(index, *parts) if len(shape) > 1 else self._send_all(*parts[1:])
        return sent

    def _send(self, index: int, u: torch.Tensor, v: torch.Tensor, mean: torch.Tensor) -> float:
        keep = (0.25, 0.0625, 0.015625, 0.004, _KEEP)[min(4 * self.step // _WARM_UP, 4)]
        count = max(math.ceil(keep * len(mean)), self._min_count)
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
    """Our reconstruction of Abrahamyan et al. 2021's ring mode, from a third party's server mode.

    The first layer is dense and the last uses top-k. The others use a leader's indices, and after
    dense and learning steps the autoencoder, whose error is not fed back.

    `changes` departs from that by any of these, joined by "+":

    - perfect: the autoencoder makes no error.
    - zeros: the decoder returns zeros.
    - adam: Adam trains the autoencoder, in place of SGD.
    - topk: each rank sends its own largest values, as in DGC, and there is no autoencoder.
    - floor: each tensor sends at least 128 values per step.
    """

    def __init__(self, replica: Replica, ranks: int, changes: str = "") -> None:
        super().__init__(replica, ranks)
        self._changes = set(filter(None, changes.split("+")))
        if unknown := self._changes - _LGC_CHANGES:
            raise ValueError(f"paper_lgc has no change named {min(unknown)!r}")
        self._min_count = 128 if "floor" in self._changes else 0
        self._network = Autoencoder()
        optimizer = torch.optim.Adam if "adam" in self._changes else torch.optim.SGD
        self._optimizer = optimizer(self._network.parameters(), lr=1e-3)
        self._last = max(i for i, shape in enumerate(self.shapes) if len(shape) > 1)
        self._selected: list[tuple[torch.Tensor, torch.Tensor, torch.Tensor]] = []

    def _send(self, index: int, u: torch.Tensor, v: torch.Tensor, mean: torch.Tensor) -> float:
        if index == 0 or self.step < _WARM_UP:
            return self._send_all(v, mean)
        if "topk" in self._changes:
            return super()._send(index, u, v, mean)
        if index == self._last:
            return self._send_selected() + super()._send(index, u, v, mean)
        leader = v[self.step % self.ranks]
        count = max(math.ceil(_KEEP * len(mean)), self._min_count)
        chosen = leader.abs().topk(count).indices.sort().values
        self._selected.append((mean, chosen, v[:, chosen]))
        u[:, chosen] = v[:, chosen] = 0
        return 2 * len(chosen) * (self.ranks - 1) / self.ranks

    def _send_selected(self) -> float:
        means, indices, parts = zip(*self._selected, strict=True)
        self._selected = []
        result, floats = self._mean_of(torch.cat(parts, 1))
        pieces = result.split(list(map(len, indices)))
        for mean, chosen, piece in zip(means, indices, pieces, strict=True):
            mean[chosen] = piece
        return self.dense_bytes * floats / sum(self.sizes)

    def _mean_of(self, values: torch.Tensor) -> tuple[torch.Tensor, int]:
        """Return what the ranks take for the mean of their values, and the floats all-reduced."""
        count, scale = values.shape[1], values.square().mean().sqrt().clamp(min=1e-20)
        padded = functional.pad(values / scale, (0, -count % 16))
        code = self._network.encode(padded[:, None]).mean(0, keepdim=True)
        decoded, mean = self._network.decode(code).flatten()[:count], values.mean(0)
        if self.step < _WARM_UP + _LEARNING:
            self._optimizer.zero_grad()
            functional.mse_loss(decoded, mean / scale).backward()
            self._optimizer.step()
            return mean, count
        result = mean if "perfect" in self._changes else decoded.detach() * scale
        if "zeros" in self._changes:
            result = torch.zeros_like(mean)
        self.coding_errors[self.step] = float((result - mean).square().sum() / mean.square().sum())
        return result, code.numel()
