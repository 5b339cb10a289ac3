"""The sections on files, stores and folders. Each yields its rows."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import gradwire
import numpy as np
from safetensors.numpy import save_file

from bench.sweep import timing
from bench.sweep.context import Baseline, Context
from bench.sweep.inputs import KB, MB, Array
from bench.sweep.rows import Row

Model = dict[str, Array]


def write_versions(context: Context, folder: Path, count: int, size: int) -> list[Model]:
    """Write two versions of a model, as old.safetensors and new.safetensors, and return them."""
    folder.mkdir()
    pairs = [context.inputs.versions(size, "f32", 1e-3) for _ in range(count)]
    names = [f"model.layers.{i // 128}.experts.{i % 128}.weight" for i in range(count)]
    models = [dict(zip(names, tensors, strict=True)) for tensors in zip(*pairs, strict=True)]
    for name, model in zip(("old", "new"), models, strict=True):
        save_file(model, folder / f"{name}.safetensors")
    return models


def _commands(folder: Path) -> dict[str, list[str | Path]]:
    """Each one may read what those before it have written."""
    old, new, out = (folder / f"{name}.safetensors" for name in ("old", "new", "out"))
    packed, delta = folder / "packed.gw", folder / "delta.gw"
    other: list[str | Path] = ["compress", "-f", old, "-o", folder / "other.gw"]
    return {
        "compress": ["compress", old, "-o", packed],
        "decompress": ["decompress", packed, "-o", out],
        "verify": ["verify", packed],
        "info": ["info", packed],
        "delta": ["delta", old, new, "-o", delta],
        "apply": ["apply", "-f", old, delta, "-o", out],
        "compress --method hhuff": [*other, "--method=hhuff"],
        "compress --method gennorm": [*other, "--method=gennorm", "--all-tensors"],
        "compress --method dgc": [*other, "--method=dgc", "--all-tensors"],
        "compress --budget": [*other, "--budget=30%", "--all-tensors"],
        "checkout": ["checkout", "-f", folder / "store", "-o", out],
    }


def _time_python(folder: Path, old: Model, new: Model) -> dict[str, float]:
    publisher = gradwire.WeightPublisher(folder / "store")
    subscriber = gradwire.WeightSubscriber(folder / "store")
    held = {name: np.zeros_like(x) for name, x in old.items()}
    return {
        "`save`": timing.once(gradwire.save, old, folder / "saved.gw"),
        "`load`": timing.once(gradwire.load, folder / "saved.gw"),
        "`publish`, an anchor": timing.once(publisher.publish, 1, old),
        "`update`, an anchor": timing.once(subscriber.update, held),
        "`publish`, a delta": timing.once(publisher.publish, 2, new),
        "`update`, a delta": timing.once(subscriber.update, held),
    }


def files(context: Context) -> Iterator[Row]:
    folder = context.folder / "warm-up"  # The first calls import modules.
    _time_python(folder, *write_versions(context, folder, 1, KB))
    models = [("one tensor", 1, size) for size in context.sizes(KB, 128 * KB, 4 * MB, 64 * MB)]
    models += [("tensors of 2 kB", n // (2 * KB), 2 * KB) for n in context.sizes(500 * KB, 4 * MB)]
    for number, (data, count, size) in enumerate(models):
        folder = context.folder / str(number)
        old, new = write_versions(context, folder, count, size)
        total = sum(x.nbytes for x in old.values())
        seconds = timing.of_program("zstd", "-1", "-f", folder / "old.safetensors", runs=2)
        baseline = Baseline("`zstd -1`", seconds)
        for feature, seconds in _time_python(folder, old, new).items():
            yield Row(feature, data, "Python", total, seconds, *baseline)
        for name, words in _commands(folder).items():
            seconds = timing.of_program(context.command, *words)
            yield Row(f"`{name}`", data, "command", total, seconds, *baseline)


def write_small_files(context: Context, folder: Path, count: int) -> tuple[int, Baseline]:
    """Return their bytes, and the time that zstd takes for them."""
    folder.mkdir()
    for i in range(count):
        np.save(folder / f"{i}.npy", context.inputs.gradient(4 * KB))
    seconds = min(
        timing.of_program("zstd", "-1", "-r", folder, f"--output-dir-mirror={folder}.zstd{run}")
        for run in range(2)
    )
    return sum(file.stat().st_size for file in folder.iterdir()), Baseline("`zstd -1 -r`", seconds)


def folders(context: Context) -> Iterator[Row]:
    for size in context.sizes(4 * KB, 400 * KB, 1600 * KB):
        folder = context.folder / str(size)
        total, baseline = write_small_files(context, folder, size // (4 * KB))
        packed, chain = f"{folder}.packed/", f"{folder}.chain"
        for name, *words in [
            ("compress", str(folder), "-o", packed),
            ("verify", packed),
            ("decompress", packed, "-o", f"{folder}.unpacked/"),
            ("delta", "--chain", chain, str(folder)),
            ("checkout", chain, "-o", f"{folder}.out/"),
        ]:
            seconds = timing.of_program(context.command, name, *words)
            yield Row(f"`{name}`, a folder", "files of 4 kB", "command", total, seconds, *baseline)
