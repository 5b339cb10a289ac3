"""Gradient compression for the Hugging Face ``Trainer``."""

from __future__ import annotations

from functools import partial
from typing import Any

try:
    from transformers import TrainerCallback
except ImportError as error:
    raise ImportError(f"{__name__} needs: pip install transformers accelerate") from error

from gradwire.errors import ArgumentError
from gradwire.integrations._attachment import Attachment
from gradwire.integrations._unused import UnusedNotice
from gradwire.torch import HookState, ShardedOptimizer, ShardedState
from gradwire.torch._loop.events import optimizers_in

__all__ = ["GradwireCallback"]


class GradwireCallback(TrainerCallback):  # type: ignore[misc]
    """Use as ``trainer.add_callback(GradwireCallback(trainer, spec))``, on all ranks.

    Attaches when training begins, adds ``gradwire/...`` metrics to the training logs, and keeps
    each rank's state in the Trainer's checkpoints. In a single process it does nothing.
    spec, options: as for ``gradwire.torch.attach``.
    """

    def __init__(self, trainer: Any, spec: str = "lossless", **options: Any) -> None:
        if not hasattr(trainer, "model_wrapped"):
            raise ArgumentError(
                f"expected a Trainer, got {type(trainer).__name__}: use "
                "trainer.add_callback(GradwireCallback(trainer, spec))"
            )
        self._trainer = trainer
        self._attachment = Attachment(spec, options)
        self._checkpoint: str | None = None
        # The callback events do not suffice: none names the checkpoint to resume from, on_save
        # follows rotation and upload, and on_log reaches the reporters before this callback.
        load = partial(self._load, trainer._load_optimizer_and_scheduler)
        trainer._load_optimizer_and_scheduler = load
        trainer._save_rng_state = partial(self._save, trainer._save_rng_state)
        save = partial(self._save_optimizer, trainer._save_optimizer_and_scheduler)
        trainer._save_optimizer_and_scheduler = save
        trainer.log = partial(self._log, trainer.log)

    @property
    def hook_state(self) -> HookState | ShardedState | None:
        """What ``attach`` returned; None before training and in a single process."""
        return self._attachment.state

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._attachment.attach(self._trainer.model_wrapped)
        self._attachment.bind([self._trainer.optimizer], self._trainer.accelerator.scaler)
        checkpoint, self._checkpoint = self._checkpoint, None
        if checkpoint is not None:
            self._attachment.load(checkpoint)

    def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._attachment.notice.expect_on_rank_0()

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._attachment.notice.end_run()
        self._attachment.release()

    def _load(self, original: Any, checkpoint: str | None) -> None:
        self._checkpoint = checkpoint
        original(checkpoint)

    def _save(self, original: Any, output_dir: str) -> None:
        original(output_dir)
        self._attachment.save(output_dir)

    def _save_optimizer(self, original: Any, output_dir: str) -> None:
        """All ranks get here, but only those that write ask the optimizer for its state."""
        found = optimizers_in(self._trainer.optimizer)
        sharded = [optimizer for optimizer in found if isinstance(optimizer, ShardedOptimizer)]
        for optimizer in sharded:
            optimizer.consolidate_state_dict(-1 if self._trainer.args.save_on_each_node else 0)
        try:
            original(output_dir)
        finally:  # no step may follow, and other ranks could then not call state_dict
            for optimizer in sharded:
                optimizer._consolidated = None

    def _log(self, original: Any, logs: dict[str, float], *args: Any, **kwargs: Any) -> None:
        if "loss" in logs or "train_loss" in logs:
            logs.update(self._attachment.metrics())
        original(logs, *args, **kwargs)
        if "train_loss" in logs and self.hook_state is None:  # the summary that ends a run
            self._say_if_never_added()

    def _say_if_never_added(self) -> None:
        callbacks = self._trainer.callback_handler.callbacks
        if not any(isinstance(callback, GradwireCallback) for callback in callbacks):
            notice = UnusedNotice("pass the GradwireCallback to trainer.add_callback")
            notice.expect_on_rank_0()
            notice.end_run()
