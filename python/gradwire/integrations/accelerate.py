"""Gradient compression for Hugging Face Accelerate."""

from __future__ import annotations

from functools import partial
from typing import Any

from gradwire.errors import ArgumentError
from gradwire.integrations._attachment import BYPASSED, Attachment
from gradwire.integrations._unused import UnusedNotice
from gradwire.torch import HookState, ShardedState

__all__ = ["attach"]


def attach(
    accelerator: Any, model: Any, spec: str = "lossless", **options: Any
) -> HookState | ShardedState | None:
    """Compress the gradients of a model that ``accelerator.prepare`` has returned.

    Call it on all ranks, before ``load_state``. From then on ``accelerator.log`` adds
    ``gradwire/...`` metrics, and ``save_state`` and ``load_state`` include each rank's state.
    Further models of one accelerator are named ``gradwire_1`` and so on.
    ``accelerator.free_memory`` forgets them all, as it does the models.
    spec, options: as for ``gradwire.torch.attach``.
    Returns the state, or None in a single process, where there is nothing to compress.
    """
    if not hasattr(accelerator, "register_save_state_pre_hook"):
        raise ArgumentError(
            f"expected an Accelerator, got {type(accelerator).__name__}: use "
            "attach(accelerator, model, spec)"
        )
    if "_gradwire_attachments" not in vars(accelerator):
        accelerator._gradwire_attachments = _extend(accelerator)
    attachments, notice = accelerator._gradwire_attachments
    name = f"gradwire_{len(attachments)}" if attachments else "gradwire"
    attachment = Attachment(spec, options, name, notice)
    attachment.attach(model)
    attachment.bind(accelerator._optimizers, accelerator.scaler)
    attachments.append(attachment)
    return attachment.state


def _extend(accelerator: Any) -> tuple[list[Attachment], UnusedNotice]:
    """Make an accelerator serve the attachments that are in the returned list."""
    attachments: list[Attachment] = []
    accelerator.register_save_state_pre_hook(partial(_save, attachments))
    accelerator.register_load_state_pre_hook(partial(_load, attachments))
    accelerator.prepare_optimizer = partial(_prepare, accelerator.prepare_optimizer, attachments)
    if hasattr(accelerator, "free_memory"):
        accelerator.free_memory = partial(_free, accelerator.free_memory, attachments)
    # Trackers want step numbers that never decrease, so the metrics join the script's own calls.
    accelerator.log = partial(_log, accelerator.log, attachments)
    notice = UnusedNotice(BYPASSED)
    notice.end_run_at_exit()  # Few scripts call end_training.
    accelerator.backward = partial(_backward, accelerator.backward, accelerator, notice)
    return attachments, notice


def _backward(
    original: Any, accelerator: Any, notice: UnusedNotice, *args: Any, **kwargs: Any
) -> Any:
    if accelerator.sync_gradients:
        notice.expect_on_rank_0()
    return original(*args, **kwargs)


def _save(attachments: list[Attachment], _models: Any, _weights: Any, folder: str) -> None:
    for attachment in attachments:
        attachment.save(folder)


def _load(attachments: list[Attachment], _models: Any, folder: str) -> None:
    for attachment in attachments:
        attachment.load(folder)


def _prepare(original: Any, attachments: list[Attachment], *args: Any, **kwargs: Any) -> Any:
    optimizer = original(*args, **kwargs)
    for attachment in attachments:
        attachment.bind([optimizer], None)
    return optimizer


def _free(original: Any, attachments: list[Attachment], *objects: Any) -> Any:
    """They are not closed: a model that the script still holds goes on working."""
    while attachments:
        attachments.pop().release()
    return original(*objects)


def _log(
    original: Any, attachments: list[Attachment], values: dict[str, Any], *args: Any, **kwargs: Any
) -> None:
    metrics = {key: value for one in attachments for key, value in one.metrics().items()}
    original({**metrics, **values}, *args, **kwargs)
