"""Train ResNet-50, VGG16, ViT and BERT briefly, and capture an early and a late gradient of each.

FOLDER/full gets whole gradients, for bench.codec.paper, and FOLDER/samples 2 million elements of
each, for bench.codec.run. A bf16 file holds the f32 gradient, rounded.
"""

from __future__ import annotations

import argparse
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
    """From random weights, with both hidden layers of 4,096 units."""

    steps, global_batch = 100, 32

    def __init__(self, *, normalizes: bool) -> None:
        self._normalizes, self.learning_rate = normalizes, 0.01 if normalizes else 0.003

    def _build(self) -> nn.Module:
        model, width = nn.Sequential(), 3
        for channels, layers in _VGG16_STAGES:
            for _ in range(layers):
                convolution = nn.Conv2d(width, channels, 3, padding=1, bias=not self._normalizes)
                if not self._normalizes:  # with PyTorch's default, the signal would vanish
                    nn.init.kaiming_normal_(convolution.weight, nonlinearity="relu")
                norm = nn.BatchNorm2d(channels) if self._normalizes else nn.Identity()
                model.extend([convolution, norm, nn.ReLU()])
                width = channels
            model.append(nn.MaxPool2d(2))
        model.append(nn.Flatten())
        for inputs in (width, 4096):
            model.extend([nn.Linear(inputs, 4096), nn.ReLU(), nn.Dropout()])
        return model.append(nn.Linear(4096, 10))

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
    "vgg16": Vgg16(normalizes=False),
    "vgg16bn": Vgg16(normalizes=True),
    "vit": Vit(),
    "bert": Bert(),
}


def _pretrained(name: str, labels: int) -> nn.Module:
    repository, head = MODELS[name]
    kind = getattr(transformers, f"AutoModelFor{head}")
    return kind.from_pretrained(repository, num_labels=labels, ignore_mismatched_sizes=True).train()


def _write(model: nn.Module, name: str, folder: Path) -> None:
    for label, dtype in {"f32": torch.float32, "bf16": torch.bfloat16}.items():
        path = folder / "full" / f"{name}-{label}.safetensors"
        save({key: p.grad.to(dtype) for key, p in model.named_parameters()}, path)
        sample = load_sample(path, _SAMPLE_ELEMENTS)
        save({f"{i:03}": part for i, part in enumerate(sample)}, folder / "samples" / path.name)


def capture(name: str, task: Task, folder: Path) -> None:
    """Write the gradients, and last of all NAME.json, which describes the run."""
    for part in ("full", "samples"):
        (folder / part).mkdir(parents=True, exist_ok=True)
    model, losses = task.model(0), []
    optimizer = task.optimizer(model.parameters())
    for step, (batch,) in enumerate(itertools.islice(task.batches(0, 1), task.steps), 1):
        optimizer.zero_grad()
        (loss := task.loss(model, batch)).backward()
        losses.append(loss.item())
        if stage := {EARLY_STEP: "early", task.steps: "late"}.get(step):
            _write(model, f"{name}-{stage}", folder)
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
    parser.add_argument("folder", type=Path, nargs="?", default=CAPTURES, help="needs 4 GB")
    parser.add_argument("--models", nargs="+", choices=TASKS, default=list(TASKS))
    args = parser.parse_args()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    for name in args.models:
        if not (args.folder / f"{name}.json").exists():
            capture(name, TASKS[name], args.folder)


if __name__ == "__main__":
    main()
