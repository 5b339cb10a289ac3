"""What the integrations share: attaching, metrics, and per-rank checkpoint files."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from gradwire.errors import FileError
from gradwire.torch import HookState, ShardedState, Stats, attach, merge_states
from gradwire.torch._config.spec import parse_spec

_logger = logging.getLogger("gradwire.torch")
_T = TypeVar("_T")


class Attachment:
    """The hook of the model that a framework is training, if it is distributed."""

    def __init__(self, spec: str, options: dict[str, Any], name: str = "gradwire") -> None:
        parse_spec(spec)  # a typo should not wait until the data set is loaded
        self.state: HookState | ShardedState | None = None
        self._spec, self._options, self._name = spec, options, name
        self._model: Any = None
        self._reported = Stats()

    def attach(self, model: Any) -> None:
        if model is self._model:
            return
        self.close()
        self.state, self._reported = None, Stats()
        if dist.is_initialized() and dist.get_world_size() > 1:
            self.state = attach(model, self._spec, **self._options)
        else:
            _logger.info("training in one process: there is nothing to compress")
        self._model = model

    def bind(self, optimizers: Iterable[Any], scaler: Any) -> None:
        """Hand over the framework's scaler, and those of its optimizers that train the model."""
        if self.state is None or self._model is None:
            return
        own = set(map(id, self._model.parameters()))
        training = [
            optimizer
            for optimizer in optimizers
            if any(id(p) in own for group in optimizer.param_groups for p in group["params"])
        ]
        self.state.bind(optimizer=training, scaler=scaler)

    def close(self) -> None:
        if self.state is not None and self._model is not None:
            self.state.close()
        self._model = None

    def metrics(self) -> dict[str, float]:
        """This rank's means per step since the last call; empty if there was no step."""
        before = self._reported
        now = before if self.state is None else self.state.stats()
        if (steps := now.steps - before.steps) <= 0:
            return {}
        self._reported = now
        plain = now.plain_bytes - before.plain_bytes
        sent = now.sent_bytes - before.sent_bytes + plain
        original = now.original_bytes - before.original_bytes + plain
        values = {
            "sent_bytes": sent / steps,
            "size_fraction": sent / original if original else 1.0,
            "encode_ms": (now.encode_ms - before.encode_ms) / steps,
            "decode_ms": (now.decode_ms - before.decode_ms) / steps,
            "wait_ms": (now.wait_ms - before.wait_ms) / steps,
        }
        return {f"{self._name}/{key}": value for key, value in values.items()}

    def restore(self, spec: str | None, world: int, read: Callable[[int], dict[str, Any]]) -> None:
        """Load what ``world`` ranks saved under ``spec``; ``read`` returns one rank's state."""
        if self.state is None:
            return
        own, rank = self.state.options.spec, dist.get_rank()
        if spec != own.text:
            if own.is_lossy or (spec is not None and parse_spec(spec).is_lossy):
                found = "no gradwire state" if spec is None else f"the state of {spec!r}"
                _logger.warning("the checkpoint has %s; %r starts afresh", found, own.text)
            return
        ranks = dist.get_world_size()
        if not own.is_lossy or world == ranks:
            saved = read(rank % world)
        elif isinstance(self.state, HookState):
            saved = merge_states([read(r) for r in range(world)], rank, ranks)
        else:  # it reshards by itself, once every saved state has reached one rank
            slots = {str(r): read(r)["lossy"][str(r)] for r in range(rank, world, ranks)}
            saved = read(rank % world) | {"lossy": slots or {str(rank): None}}
        self.state.load_state_dict(saved)
        self._reported = self.state.stats()

    def save(self, folder: str | Path) -> None:
        """Write this rank's file, without communicating."""
        if self.state is None:
            return
        path = self._path(folder, dist.get_rank())
        path.parent.mkdir(parents=True, exist_ok=True)
        unfinished = path.with_suffix(".tmp")
        torch.save({"world": dist.get_world_size(), "state": self.state.state_dict()}, unfinished)
        unfinished.replace(path)

    def load(self, folder: str | Path) -> None:
        """Read the files of ``save``. Raises FileError on all ranks if one of them cannot."""
        if self.state is None:
            return

        def read(rank: int) -> Any:
            return torch.load(str(self._path(folder, rank)), "cpu", weights_only=True, mmap=True)

        def describe() -> tuple[str | None, int, Any]:
            if dist.get_rank() or not any(Path(folder).glob(f"{self._name}_state_*.pt")):
                return None, 0, None
            saved = read(0)
            state = saved["state"]
            return state["spec"], saved["world"], None if "lossy" in state else state

        # Without error feedback rank 0's state serves all, so the other files may be missing.
        spec, world, shared = _on_all_ranks(describe, folder)
        _on_all_ranks(
            lambda: self.restore(spec, world, lambda rank: shared or read(rank)["state"]), folder
        )

    def _path(self, folder: str | Path, rank: int) -> Path:
        return Path(folder, f"{self._name}_state_{rank}.pt")


def _on_all_ranks(function: Callable[[], _T], folder: str | Path) -> _T:
    """Return rank 0's result, or raise everywhere, so that no rank starts training alone."""
    outcome: tuple[_T | None, str]
    try:
        outcome = function(), ""
    except Exception as error:
        outcome = None, f"rank {dist.get_rank()}: {type(error).__name__}: {error}"
    outcomes: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(outcomes, outcome)
    if causes := [cause for _, cause in outcomes if cause]:
        raise FileError(
            f"cannot load the gradwire state in {folder}: {causes[0]}. Restore the files of all "
            "ranks, or remove gradwire*_state_*.pt to resume without the residuals"
        )
    result: _T = outcomes[0][0]
    return result
