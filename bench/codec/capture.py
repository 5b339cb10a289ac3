"""Train ResNet-50, VGG16, ViT and BERT briefly, and capture an early and a late gradient of each.

FOLDER/full gets whole gradients, for bench.codec.paper: in f32, and under bf16 autocast from the
same weights and batch. FOLDER/variants gets early f32 gradients of other batches. FOLDER/samples
gets 2 million elements of each f32 gradient, also rounded to bf16, for bench.codec.run.
"""

from __future__ import annotations

import argparse
import copy
import itertools
import json
import statistics
from collections.abc import Iterable
from pathlib import Path

import torch
import transformers
from torch import nn
from torch.nn import functional

from bench.codec.paper import CAPTURES
from bench.methods.finetuning import SUBJECTS, SubjectBert
from bench.training.capture import save
from bench.training.replay import load_sample
from bench.training.suites import MODELS
from testbed.models import Batch
from testbed.tasks import FashionCnn, Task

EARLY_STEP = 3
_SAMPLE_ELEMENTS = 2_000_000
_VGG16_STAGES = [(64, 2), (128, 2), (256, 3), (512, 3), (512, 3)]  # channels and layers


class _Images(FashionCnn):
    """Fashion-MNIST, resized and repeated over three channels."""

    pixels = 32  # as in CIFAR-100

    def _classify(self, model: nn.Module, images: torch.Tensor) -> torch.Tensor:
        return model(images).logits

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        images = functional.interpolate(batch.inputs, self.pixels, mode="bilinear")
        logits = self._classify(model, images.expand(-1, 3, -1, -1))
        return functional.cross_entropy(logits, batch.targets)


class ResNet50(_Images):
    steps, global_batch, learning_rate = 150, 32, 0.01

    def _build(self) -> nn.Module:
        return _pretrained("resnet-50", 10)


class Vgg16(_Images):
    """The standard model of 134 million parameters, from random weights."""

    steps, global_batch, learning_rate = 150, 32, 0.01

    def _build(self) -> nn.Module:
        model, width = nn.Sequential(), 3
        for channels, layers in _VGG16_STAGES:
            for _ in range(layers):
                model.extend([nn.Conv2d(width, channels, 3, padding=1), nn.ReLU()])
                width = channels
            model.append(nn.MaxPool2d(2))
        model.extend([nn.AdaptiveAvgPool2d(7), nn.Flatten()])
        for inputs in (width * 7 * 7, 4096):
            model.extend([nn.Linear(inputs, 4096), nn.ReLU(), nn.Dropout()])
        model.append(nn.Linear(4096, 10))
        for name, parameter in model.named_parameters():
            if name.endswith("bias"):
                nn.init.zeros_(parameter)
            elif parameter.ndim == 2:
                nn.init.normal_(parameter, std=0.01)
            else:
                nn.init.kaiming_normal_(parameter, mode="fan_out", nonlinearity="relu")
        return model

    def optimizer(self, parameters: Iterable[torch.Tensor]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, self.learning_rate, momentum=0.9, fused=True)

    def _classify(self, model: nn.Module, images: torch.Tensor) -> torch.Tensor:
        return model(images)


class Vit(_Images):
    steps, global_batch, learning_rate = 60, 8, 5e-5
    pixels = 64

    def _build(self) -> nn.Module:
        return _pretrained("vit-base-patch16-224", 10)

    def _classify(self, model: nn.Module, images: torch.Tensor) -> torch.Tensor:
        return model(images, interpolate_pos_encoding=True).logits

    def optimizer(self, parameters: Iterable[torch.Tensor]) -> torch.optim.Optimizer:
        return Task.optimizer(self, parameters)


class Bert(SubjectBert):
    """BERT-base has the vocabulary of BERT-Tiny."""

    steps, global_batch, learning_rate = 60, 8, 5e-5

    def model(self, seed: int) -> nn.Module:
        return Task.model(self, seed)

    def _build(self) -> nn.Module:
        return _pretrained("bert-base-uncased", len(SUBJECTS))

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        logits = model(batch.inputs, batch.inputs != 0).logits
        return functional.cross_entropy(logits, batch.targets)


TASKS: dict[str, Task] = {
    "resnet50": ResNet50(),
    "vgg16": Vgg16(),
    "vit": Vit(),
    "bert": Bert(),
}


def _pretrained(name: str, labels: int) -> nn.Module:
    repository, head = MODELS[name]
    kind = getattr(transformers, f"AutoModelFor{head}")
    return kind.from_pretrained(repository, num_labels=labels, ignore_mismatched_sizes=True).train()


def _write_gradient(
    task: Task, model: nn.Module, batch: Batch, path: Path, *, autocast: bool = False
) -> None:
    """Run an extra pass, which leaves the training's random numbers and gradients alone."""
    parameters = dict(model.named_parameters())
    with torch.random.fork_rng([]), torch.autocast("cpu", torch.bfloat16, enabled=autocast):
        loss = task.loss(model, batch)
    gradients = torch.autograd.grad(loss, list(parameters.values()))
    save(dict(zip(parameters, gradients, strict=True)), path)


def _write_stage(task: Task, model: nn.Module, batch: Batch, name: str, folder: Path) -> None:
    path = folder / f"full/{name}-f32.safetensors"
    _write_gradient(task, model, batch, path)
    _write_gradient(task, model, batch, path.with_stem(f"{name}-autocast"), autocast=True)
    sample = load_sample(path, _SAMPLE_ELEMENTS)
    for label, dtype in {"f32": torch.float32, "bf16": torch.bfloat16}.items():
        parts = {f"{i:03}": part.to(dtype) for i, part in enumerate(sample)}
        save(parts, folder / f"samples/{name}-{label}.safetensors")


def _write_variants(task: Task, model: nn.Module, name: str, folder: Path) -> None:
    """Vary the batch size fourfold each way, and enlarge the smallest batch's images."""
    inputs, targets = task.data["train"]
    for size in (task.global_batch // 4, task.global_batch * 4):
        batch = Batch(inputs[:size], targets[:size])
        path = folder / f"variants/{name}-batch{size:03}.safetensors"
        _write_gradient(task, model, batch, path)
        if isinstance(task, _Images) and size < task.global_batch:
            enlarged = copy.copy(task)
            enlarged.pixels = 224
            _write_gradient(enlarged, model, batch, path.with_stem(f"{path.stem}-224px"))


def capture(name: str, task: Task, folder: Path) -> None:
    """Write the gradients, and last of all NAME.json, which describes the run."""
    for part in ("full", "variants", "samples"):
        (folder / part).mkdir(parents=True, exist_ok=True)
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
        "parameters": sum(p.numel() for p in model.parameters()),
        "steps": task.steps,
        "batch": task.global_batch,
        "first_loss": statistics.fmean(losses[:EARLY_STEP]),
        "last_loss": statistics.fmean(losses[-10:]),
    }
    print(name, run, flush=True)
    (folder / f"{name}.json").write_text(json.dumps(run))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, nargs="?", default=CAPTURES, help="needs 10 GB")
    parser.add_argument("--models", nargs="+", choices=TASKS, default=list(TASKS))
    args = parser.parse_args()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    for name in args.models:
        needed = (f"{name}.json", f"full/{name}-late-autocast.safetensors")
        if not all((args.folder / file).exists() for file in needed):
            capture(name, TASKS[name], args.folder)


if __name__ == "__main__":
    main()
