"""Train ResNet-50, VGG16, ViT and BERT briefly, and capture an early and a late gradient of each.

FOLDER/full gets whole gradients, for bench.codec.paper: in f32, in bf16 and under bf16 autocast,
from the same weights and batch. FOLDER/variants gets early f32 gradients of other batches.
FOLDER/samples gets 2 million elements of each f32 and bf16 gradient, for bench.codec.size_curve.
A model is skipped if FOLDER has its capture from the same data.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import json
import statistics
import zlib
from pathlib import Path
from typing import Any, Literal

import torch
import transformers
from torch import nn
from torch.utils._pytree import tree_map_only

from bench.codec.class_folders import FolderError
from bench.codec.paper import CAPTURES
from bench.codec.paper_tasks import ImageTask, PaperTask, paper_tasks
from bench.training.capture import WideProducts, save
from bench.training.replay import load_sample
from testbed.models import Batch

Precision = Literal["f32", "bf16", "autocast"]

EARLY_STEP = 3
_PRECISIONS: tuple[Precision, ...] = ("f32", "bf16", "autocast")
_SAMPLE_ELEMENTS = 2_000_000
_BATCH_FACTOR = 4  # The variants' batches are this much smaller and larger.
_CONVOLUTIONS = {torch.ops.aten.convolution.default, torch.ops.aten.convolution_backward.default}


class WideConvolutions(WideProducts):
    """Also computes bfloat16 convolutions in float32, and rounds their results."""

    def __torch_dispatch__(self, call: Any, _: object, args: Any = (), kwargs: Any = None) -> Any:
        if call in _CONVOLUTIONS and args[0].dtype == torch.bfloat16:
            results = call(*tree_map_only(torch.Tensor, torch.Tensor.float, args), **(kwargs or {}))
            return tree_map_only(torch.Tensor, torch.Tensor.bfloat16, results)
        return super().__torch_dispatch__(call, _, args, kwargs)


def gradient(
    task: PaperTask, model: nn.Module, batch: Batch, precision: Precision = "f32"
) -> dict[str, torch.Tensor]:
    """Run an extra pass, which leaves the training's model and random numbers alone."""
    model = copy.deepcopy(model).to(torch.bfloat16 if precision == "bf16" else torch.float32)
    with torch.random.fork_rng([]), WideConvolutions():
        with torch.autocast("cpu", torch.bfloat16, enabled=precision == "autocast"):
            loss = task.loss(model, batch)
        loss.backward()
    return {name: parameter.grad for name, parameter in model.named_parameters()}


def _write_stage(task: PaperTask, model: nn.Module, batch: Batch, name: str, folder: Path) -> None:
    for precision in _PRECISIONS:
        path = folder / f"full/{name}-{precision}.safetensors"
        save(gradient(task, model, batch, precision), path)
        if precision != "autocast":
            sample = load_sample(path, _SAMPLE_ELEMENTS)
            save({f"{i:03}": part for i, part in enumerate(sample)}, folder / "samples" / path.name)


def _write_variants(task: PaperTask, model: nn.Module, name: str, folder: Path) -> None:
    """Vary the batch size each way, and enlarge the smallest batch's images."""
    inputs, targets = task.data["train"]
    for size in (task.global_batch // _BATCH_FACTOR, task.global_batch * _BATCH_FACTOR):
        batch = Batch(inputs[:size], targets[:size])
        path = folder / f"variants/{name}-batch{size:03}.safetensors"
        save(gradient(task, model, batch), path)
        if isinstance(task, ImageTask) and size < task.global_batch:
            enlarged = copy.copy(task)
            enlarged.pixels = 224
            save(gradient(enlarged, model, batch), path.with_stem(f"{path.stem}-224px"))


def _settings(task: PaperTask) -> dict[str, str | int]:
    """Load the task's data, and return what tells its capture from others of the same model."""
    inputs, targets = task.data["train"]
    if len(targets) < (needed := task.global_batch * _BATCH_FACTOR):
        raise FolderError(
            f"{task.folder} has {len(targets)} examples, but the largest batch takes {needed}"
        )
    contents = f"{len(targets):,} examples in {task.classes} classes"
    return {
        "data": contents if task.folder else task.default_data,
        "checksum": zlib.crc32(inputs.numpy(), zlib.crc32(targets.numpy())),
        "steps": task.steps,
        "batch": task.global_batch,
    }


def _is_captured(name: str, task: PaperTask, folder: Path) -> bool:
    settings, record = _settings(task), folder / f"{name}.json"
    if not (record.exists() and (folder / f"full/{name}-late-autocast.safetensors").exists()):
        return False
    run = json.loads(record.read_text())
    return all(run.get(key) == value for key, value in settings.items())


def capture(name: str, task: PaperTask, folder: Path) -> None:
    """Write the gradients, and last of all NAME.json, which describes the run."""
    for part in ("full", "variants", "samples"):
        (folder / part).mkdir(parents=True, exist_ok=True)
    (record := folder / f"{name}.json").unlink(missing_ok=True)
    model, losses = task.model(0), []
    optimizer = task.optimizer(model.parameters())
    for step, (batch,) in enumerate(itertools.islice(task.batches(0, 1), task.steps), 1):
        optimizer.zero_grad()
        if stage := {EARLY_STEP: "early", task.steps: "late"}.get(step):
            _write_stage(task, model, batch, f"{name}-{stage}", folder)
        if step == EARLY_STEP:
            _write_variants(task, model, name, folder)
        (loss := task.loss(model, batch)).backward()
        losses.append(loss.item())
        optimizer.param_groups[0]["lr"] = task.rate_at(step - 1, task.steps)
        optimizer.step()
    run = {
        **_settings(task),
        "parameters": sum(p.numel() for p in model.parameters()),
        "first_loss": statistics.fmean(losses[:EARLY_STEP]),
        "last_loss": statistics.fmean(losses[-10:]),
    }
    print(name, run, flush=True)
    record.write_text(json.dumps(run | {"losses": losses}))


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("folder", type=Path, nargs="?", default=CAPTURES, help="needs 8 GB")
    add("--models", nargs="+", choices=paper_tasks(), default=list(paper_tasks()))
    add("--images", type=Path, help="has a folder of images per class, for ResNet-50 and VGG16")
    add("--texts", type=Path, help="has a folder of UTF-8 files per class, for BERT")
    args = parser.parse_args(arguments)
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    tasks = paper_tasks(args.images, args.texts)
    try:  # This reads all data, so a bad folder is refused before any training.
        missing = [name for name in args.models if not _is_captured(name, tasks[name], args.folder)]
    except FolderError as error:
        raise SystemExit(f"capture: {error}") from error
    for name in missing:
        capture(name, tasks[name], args.folder)


if __name__ == "__main__":
    main()
