"""Gradient compression for Hugging Face Accelerate."""

from __future__ import annotations

import weakref
from functools import partial
from typing import Any

from gradwire.errors import ArgumentError
from gradwire.integrations._attachment import Attachment
from gradwire.torch import HookState, ShardedState

__all__ = ["attach"]

_model_counts: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()


def attach(
    accelerator: Any, model: Any, spec: str = "lossless", **options: Any
) -> HookState | ShardedState | None:
    """Compress the gradients of a model that ``accelerator.prepare`` has returned.

    Call it on all ranks, before ``load_state``. From then on ``accelerator.log`` adds
    ``gradwire/...`` metrics, and ``save_state`` and ``load_state`` include each rank's state.
    Further models of one accelerator are named ``gradwire_1`` and so on.
    spec, options: as for ``gradwire.torch.attach``.
    Returns the state, or None in a single process, where there is nothing to compress.
    """
    if not hasattr(accelerator, "register_save_state_pre_hook"):
        raise ArgumentError(
            f"expected an Accelerator, got {type(accelerator).__name__}: use "
            "attach(accelerator, model, spec)"
        )
    count = _model_counts.get(accelerator, 0)
    attachment = Attachment(spec, options, f"gradwire_{count}" if count else "gradwire")
    attachment.attach(model)
    attachment.bind(accelerator._optimizers, accelerator.scaler)
    accelerator.prepare_optimizer = partial(_prepare, accelerator.prepare_optimizer, attachment)
    _model_counts[accelerator] = count + 1
    accelerator.register_save_state_pre_hook(lambda _, __, folder: attachment.save(folder))
    accelerator.register_load_state_pre_hook(lambda _, folder: attachment.load(folder))
    # Trackers want step numbers that never decrease, so the metrics join the script's own calls.
    accelerator.log = partial(_log, accelerator.log, attachment)
    return attachment.state


def _prepare(original: Any, attachment: Attachment, *args: Any, **kwargs: Any) -> Any:
    optimizer = original(*args, **kwargs)
    attachment.bind([optimizer], None)
    return optimizer


def _log(
    original: Any, attachment: Attachment, values: dict[str, Any], *args: Any, **kwargs: Any
) -> None:
    original({**attachment.metrics(), **values}, *args, **kwargs)
