"""The four models of the hybrid Huffman paper, with their data and optimizers.

A task that is given a folder trains on it, and otherwise on data from Debian's packages.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

import torch
import transformers
from torch import nn
from torch.nn import functional

from bench.codec.class_folders import read_images, read_texts
from bench.methods.finetuning import SubjectBert
from bench.training.suites import MODELS
from testbed.models import Batch
from testbed.tasks import FashionCnn, Split, Task

_VGG16_STAGES = [(64, 2), (128, 2), (256, 3), (512, 3), (512, 3)]  # channels and layers


class PaperTask(Task):
    default_data: str  #: This names the data of a task without a folder.

    def __init__(self, folder: Path | None = None) -> None:
        self.folder = folder

    @property
    def classes(self) -> int:
        return int(self.data["train"].targets.max()) + 1

    def _pretrained(self, name: str) -> nn.Module:
        repository, head = MODELS[name]
        kind = getattr(transformers, f"AutoModelFor{head}")
        options = {"num_labels": self.classes, "ignore_mismatched_sizes": True}
        return kind.from_pretrained(repository, **options).train()


class ImageTask(PaperTask):
    """Images are resized, and gray ones are repeated over three channels."""

    default_data = "Fashion-MNIST"
    pixels = 32  # as in CIFAR-100

    def _load(self) -> dict[Split, Batch]:
        if self.folder is None:
            return FashionCnn().data
        return {"train": Batch(*read_images(self.folder, self.pixels))}

    def _classify(self, model: nn.Module, images: torch.Tensor) -> torch.Tensor:
        return model(images).logits

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        images = functional.interpolate(batch.inputs, self.pixels, mode="bilinear")
        images = images.to(next(model.parameters()).dtype).expand(-1, 3, -1, -1)
        return functional.cross_entropy(self._classify(model, images).float(), batch.targets)


class ResNet50(ImageTask):
    steps, global_batch, learning_rate = 300, 32, 1e-3

    def _build(self) -> nn.Module:
        return self._pretrained("resnet-50")


class Vgg16(ImageTask):
    """VGG16 as it is usual for 32 x 32 images, with batch normalization and random weights.

    Five poolings leave one pixel of such an image, so the classifier has 512 inputs. The classifier
    for ImageNet takes 7 x 7 pixels, and its first gradient would repeat each value 49 times.
    """

    steps, global_batch, learning_rate = 300, 32, 0.01

    def _build(self) -> nn.Module:
        model, width = nn.Sequential(), 3
        for channels, layers in _VGG16_STAGES:
            for _ in range(layers):
                model.append(nn.Conv2d(width, channels, 3, padding=1))
                model.extend([nn.BatchNorm2d(channels), nn.ReLU()])
                width = channels
            model.append(nn.MaxPool2d(2))
        model.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten()])  # Only larger images need the mean.
        for inputs in (width, 4096):
            model.extend([nn.Linear(inputs, 4096), nn.ReLU(), nn.Dropout()])
        model.append(nn.Linear(4096, self.classes))
        for name, parameter in model.named_parameters():
            if name.endswith("bias"):
                nn.init.zeros_(parameter)
            elif parameter.ndim == 2:
                nn.init.normal_(parameter, std=0.01)
            elif parameter.ndim == 4:
                nn.init.kaiming_normal_(parameter, mode="fan_out", nonlinearity="relu")
        return model

    def optimizer(self, parameters: Iterable[torch.Tensor]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, self.learning_rate, momentum=0.9, fused=True)

    def _classify(self, model: nn.Module, images: torch.Tensor) -> torch.Tensor:
        return model(images)


class Vit(ImageTask):
    steps, global_batch, learning_rate = 60, 8, 5e-5
    pixels = 64

    def _build(self) -> nn.Module:
        return self._pretrained("vit-base-patch16-224")

    def _classify(self, model: nn.Module, images: torch.Tensor) -> torch.Tensor:
        return model(images, interpolate_pos_encoding=True).logits


class Bert(PaperTask):
    default_data = "GCIDE"
    steps, global_batch, learning_rate = 60, 8, 5e-5
    tokens = 128  #: A folder's texts are cut to this length.

    def _load(self) -> dict[Split, Batch]:
        if self.folder is None:
            return SubjectBert().data  # BERT-base has the vocabulary of BERT-Tiny.
        texts, labels = read_texts(self.folder)
        tokenizer = transformers.AutoTokenizer.from_pretrained(MODELS["bert-base-uncased"][0])
        tokens = tokenizer(texts, padding=True, truncation=True, max_length=self.tokens)
        return {"train": Batch(torch.tensor(tokens["input_ids"]), labels)}

    def _build(self) -> nn.Module:
        return self._pretrained("bert-base-uncased")

    def loss(self, model: nn.Module, batch: Batch) -> torch.Tensor:
        logits = model(batch.inputs, batch.inputs != 0).logits
        return functional.cross_entropy(logits.float(), batch.targets)


def paper_tasks(images: Path | None = None, texts: Path | None = None) -> dict[str, PaperTask]:
    """Return the tasks by name. ViT gets no folder, because the paper trains it on other images."""
    return {"resnet50": ResNet50(images), "vgg16": Vgg16(images), "vit": Vit(), "bert": Bert(texts)}
