"""Fine-tune a pretrained language model with DDP and lossless gradient compression.

    pip install '.[torch,pretrained]'
    torchrun --nproc-per-node 2 examples/finetune.py
    torchrun --nproc-per-node 2 examples/finetune.py --plain    # the same losses

Steps get shorter when a slow network separates the ranks (torchrun --nnodes). The default batch
is tiny because many CPUs have no fast bfloat16 matrix products.
"""

import argparse
import time
from pathlib import Path
from pydoc_data.topics import topics

import gradwire.torch
import torch
import torch.distributed as dist
import transformers
from torch.nn.parallel import DistributedDataParallel


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--model", default="distilbert/distilgpt2", help="hub name or folder")
    parser.add_argument("--text", type=Path, help="training text (default: Python's manual)")
    parser.add_argument("--precision", choices=["autocast", "bf16", "f32"], default="autocast")
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--batch", type=int, default=1, help="sequences per rank and step")
    parser.add_argument("--tokens", type=int, default=4, help="tokens per sequence")
    parser.add_argument("--plain", action="store_true", help="train without gradwire")
    return parser.parse_args()


def train(args: argparse.Namespace) -> None:
    text = args.text.read_text() if args.text else " ".join(topics["specialnames"].split())
    tokens = torch.tensor(transformers.AutoTokenizer.from_pretrained(args.model)(text).input_ids)
    if not 2 <= args.tokens <= len(tokens):
        raise SystemExit(f"--tokens must be between 2 and the length of the text, {len(tokens)}")
    sequences = tokens.unfold(0, args.tokens, args.tokens)

    pretrained = transformers.AutoModelForCausalLM.from_pretrained(args.model)
    pretrained.to(torch.bfloat16 if args.precision == "bf16" else torch.float32).train()
    model = DistributedDataParallel(pretrained, gradient_as_bucket_view=True)
    if not args.plain:
        gradwire.torch.attach(model, "lossless")
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)

    torch.manual_seed(dist.get_rank())
    for step in range(args.steps):
        start = time.perf_counter()
        batch = sequences[torch.randint(len(sequences), (args.batch,))]
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16, enabled=args.precision == "autocast"):
            loss = model(batch, labels=batch).loss
        loss.backward()
        optimizer.step()
        if dist.get_rank() == 0:
            print(f"step {step}: loss {loss.item()}, {1e3 * (time.perf_counter() - start):.0f} ms")

    if not args.plain and dist.get_rank() == 0:
        stats = gradwire.torch.stats(model)
        print(f"level {stats.level}, size fraction {stats.size_fraction:.3f}")


if __name__ == "__main__":
    arguments = parse_arguments()
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    dist.init_process_group("gloo")
    train(arguments)
    dist.barrier()
    dist.destroy_process_group()
