"""Write the gradients of one bf16 backward pass of a pretrained language model to a file."""

import sys
from pathlib import Path

import torch
import transformers

from bench.training.capture import WideProducts, save, text_batch


def capture(repository: str, path: Path) -> None:
    torch.manual_seed(0)
    tokens = text_batch(repository)
    model = transformers.AutoModelForCausalLM.from_pretrained(
        repository,
        dtype=torch.bfloat16,
        attn_implementation="eager",  # WideProducts cannot speed up the fused kernel.
    )
    with WideProducts():
        model(input_ids=tokens, labels=tokens, use_cache=False).loss.backward()
    path.parent.mkdir(parents=True, exist_ok=True)
    save({name: parameter.grad for name, parameter in model.named_parameters()}, path)


if __name__ == "__main__":
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    capture(sys.argv[1], Path(sys.argv[2]))
