"""Capture full-size gradients of pretrained models as safetensors files.

Each model is downloaded from Hugging Face and gets one float32 backward pass, on text from
Python's manual or on crops of scikit-learn's two photographs. NAME-f32 holds the gradients.
NAME-bf16 holds them rounded to bfloat16, which stands in for bfloat16 training on CPUs without
fast bfloat16 products.

With --autocast, the passes run under bfloat16 autocast instead. NAME-autocast-N then holds the
float32 gradients that N micro-batches have accumulated.
"""

import argparse
import json
from collections.abc import Iterator
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

import torch
import transformers
from safetensors.torch import save_file
from torch.utils._python_dispatch import TorchDispatchMode

from bench.training.captured import autocast_capture
from bench.training.suites import MODELS

BATCH, TOKENS, PIXELS = 8, 128, 224
_PRODUCTS = {torch.ops.aten.mm.default, torch.ops.aten.addmm.default, torch.ops.aten.bmm.default}


class WideProducts(TorchDispatchMode):  # type: ignore[misc]
    """Multiplies bfloat16 matrices in float32 and rounds the result, as a GPU does.

    On a CPU without bfloat16 instructions, PyTorch's own products are many times slower.
    """

    def __torch_dispatch__(self, call: Any, _: object, args: Any = (), kwargs: Any = None) -> Any:
        if call in _PRODUCTS and args[0].dtype == torch.bfloat16:
            return call(*(matrix.float() for matrix in args), **(kwargs or {})).bfloat16()
        return call(*args, **(kwargs or {}))


def text_batch(repository: str) -> torch.Tensor:
    text = " ".join(" ".join(topics.values()).split())[:100_000]
    ids = torch.tensor(transformers.AutoTokenizer.from_pretrained(repository)(text).input_ids)
    return torch.stack([ids[i : i + TOKENS] for i in torch.randint(len(ids) - TOKENS, (BATCH,))])


def image_batch() -> torch.Tensor:
    from sklearn.datasets import load_sample_images  # Language models do without it.

    photos = [torch.tensor(p).permute(2, 0, 1) / 127.5 - 1 for p in load_sample_images().images]
    corners = enumerate(torch.randint(200, (BATCH, 2)))
    return torch.stack([photos[i % 2][:, y : y + PIXELS, x : x + PIXELS] for i, (y, x) in corners])


def backward_passes(
    name: str, seed: int, count: int, *, autocast: bool
) -> Iterator[dict[str, torch.nn.Parameter]]:
    """After each pass, yield the model's parameters in their order, with all gradients so far."""
    torch.manual_seed(seed)
    repository, task = MODELS[name]
    if task == "ImageClassification":
        batches = [{"pixel_values": image_batch()} for _ in range(count)]
    else:
        batches = [{"input_ids": text_batch(repository)} for _ in range(count)]
    model = getattr(transformers, f"AutoModelFor{task}").from_pretrained(repository).float().train()
    for batch in batches:
        labels = batch["input_ids"] if task == "CausalLM" else torch.arange(BATCH) % 2
        with WideProducts():
            with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
                loss = model(**batch, labels=labels).loss
            loss.backward()
        yield {key: p for key, p in model.named_parameters() if p.grad is not None}


def save(tensors: dict[str, torch.Tensor], path: Path) -> None:
    # safetensors sorts by name, but DDP fills its buckets in the order of the parameters.
    metadata = {"order": json.dumps(list(tensors))}
    partial = path.with_suffix(".partial")
    save_file({key: tensor.contiguous() for key, tensor in tensors.items()}, partial, metadata)
    partial.replace(path)


def capture(name: str, seed: int, folder: Path) -> None:
    (parameters,) = backward_passes(name, seed, 1, autocast=False)
    gradients = {key: p.grad for key, p in parameters.items()}
    rounded = {key: gradient.bfloat16() for key, gradient in gradients.items()}
    weights = {key: p.detach() for key, p in parameters.items()}
    save(weights, folder / "weights" / f"{name}.safetensors")
    save(rounded, folder / f"{name}-bf16.safetensors")
    save(gradients, folder / f"{name}-f32.safetensors")
    print(f"{name}: {sum(map(torch.numel, gradients.values())):,} elements", flush=True)


def capture_autocast(name: str, seed: int, folder: Path, counts: list[int]) -> None:
    passes = backward_passes(name, seed, max(counts), autocast=True)
    for count, parameters in enumerate(passes, 1):
        if count in counts:
            gradients = {key: p.grad / count for key, p in parameters.items()}
            save(gradients, autocast_capture(folder, name, count))
            print(f"{name}: {count} micro-batches under autocast", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, help="where the files are written")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--seed", type=int, default=0, help="selects the batches")
    parser.add_argument(
        "--autocast",
        nargs="+",
        type=int,
        choices=[1, 2, 4, 8, 16, 32, 64],  # Dividing their sum is exact, like dividing each loss.
        metavar="N",
        help="numbers of micro-batches, each a power of two",
    )
    args = parser.parse_args()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    (args.folder / "weights").mkdir(parents=True, exist_ok=True)
    for name in args.models:
        if args.autocast:
            capture_autocast(name, args.seed, args.folder, args.autocast)
        else:
            capture(name, args.seed, args.folder)


if __name__ == "__main__":
    main()
