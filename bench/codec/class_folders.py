"""Read a data set that has one folder for each class, with one file for each example.

Classes are numbered in the order of their names. Hidden entries are ignored, and so are files
beside the classes' folders.
"""

from __future__ import annotations

import random
from pathlib import Path

import numpy as np
import torch
from PIL import Image


class FolderError(Exception):
    """A folder cannot be read as a data set."""


def read_images(folder: Path, pixels: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return float32 RGB images of shape (n, 3, pixels, pixels) and their labels, shuffled.

    Each channel is standardized over the whole data set.
    """
    paths, labels = _examples(folder)
    images = torch.empty(len(paths), 3, pixels, pixels)
    for image, path in zip(images.numpy(), paths, strict=True):
        try:
            with Image.open(path) as file:
                resized = file.convert("RGB").resize((pixels, pixels))
        # Pillow raises each of these for some kinds of damage.
        except (OSError, SyntaxError, ValueError, Image.DecompressionBombError) as error:
            raise FolderError(f"cannot read {path} as an image: {error}") from error
        image[:] = np.asarray(resized).transpose(2, 0, 1)
    deviation, mean = torch.std_mean(images, dim=(0, 2, 3), keepdim=True)
    return images.sub_(mean).div_(deviation.where(deviation > 0, 1)), labels


def read_texts(folder: Path) -> tuple[list[str], torch.Tensor]:
    """Return the UTF-8 texts and their labels, shuffled."""
    paths, labels = _examples(folder)
    texts = []
    for path in paths:
        try:
            texts.append(path.read_text(encoding="utf-8"))
        except (OSError, UnicodeDecodeError) as error:
            raise FolderError(f"cannot read {path} as UTF-8 text: {error}") from error
    return texts, labels


def _examples(folder: Path) -> tuple[list[Path], torch.Tensor]:
    """Return the files and their labels in a random order, which is the same in every run."""
    classes = [path for path in _entries(folder) if path.is_dir()]
    if len(classes) < 2:
        raise FolderError(
            f"{folder} needs a folder for each of at least 2 classes, but has {len(classes)}"
        )
    examples = []
    for label, class_folder in enumerate(classes):
        paths = _entries(class_folder)
        if not paths:
            raise FolderError(f"the class {class_folder} has no examples")
        if nested := next((path for path in paths if path.is_dir()), None):
            raise FolderError(
                f"{nested} is a folder, but a class holds only files; "
                f"if it is itself a class, pass {class_folder}"
            )
        examples += [(path, label) for path in paths]
    random.Random(0).shuffle(examples)
    return [path for path, _ in examples], torch.tensor([label for _, label in examples])


def _entries(folder: Path) -> list[Path]:
    try:
        return sorted(path for path in folder.iterdir() if not path.name.startswith("."))
    except OSError as error:
        raise FolderError(f"cannot list {folder}: {error.strerror}") from error
