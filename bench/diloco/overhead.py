"""The share of time that DiLoCo adds to fine-tuning on a shaped link. Needs root and iproute2."""

import argparse
import sys
import tempfile
import time

import torch
import torch.distributed as dist
from huggingface_hub import snapshot_download

from bench.diloco.settings import make_diloco
from testbed.datasets import english_text
from testbed.launch import run_ranks

SITES = 2


def fine_tune(args: argparse.Namespace) -> None:
    import transformers

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    tokenizer = transformers.AutoTokenizer.from_pretrained(args.model)
    tokens = torch.tensor(tokenizer(english_text(2**17).decode()).input_ids)
    sequences = tokens.unfold(0, args.tokens, args.tokens)
    model = transformers.AutoModelForCausalLM.from_pretrained(args.model).train()
    inner = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)
    optimizer = make_diloco(args.row, model, inner)
    training = {"wall": 0.0, "cpu": 0.0}

    def clock(sign: int) -> None:
        training["wall"] += sign * time.perf_counter()
        training["cpu"] += sign * time.thread_time()

    def step() -> None:
        clock(-1)
        batch = sequences[torch.randint(len(sequences), (1,))]
        optimizer.zero_grad()
        model(batch, labels=batch).loss.backward()
        optimizer.step()

    inner.register_step_post_hook(lambda *_: clock(1))
    torch.manual_seed(args.rank)
    step()
    optimizer.sync()  # a first round allocates the buffers
    before = optimizer.stats()
    training.update(wall=0, cpu=0)
    began = time.perf_counter()
    for _ in range(args.steps):
        step()
    optimizer.close()
    total, stats = time.perf_counter() - began, optimizer.stats()
    lossy, kept = stats.lossy, max(stats.lossy.selected, 1)
    print(
        f"site {args.rank}: {total:.2f} s, of which {total - training['wall']:.2f} s in DiLoCo and "
        f"{1 - training['cpu'] / total:.2%} not computing local steps; "
        f"encoding {stats.encode_ms - before.encode_ms:.0f} ms, "
        f"decoding {stats.decode_ms - before.decode_ms:.0f} ms, "
        f"{stats.sent_bytes - before.sent_bytes} bytes in {stats.buckets - before.buckets} "
        f"exchanges; bits per kept value: {lossy.index_bits:.2f} index, {lossy.value_bits:.2f} "
        f"value, {8 * lossy.frame_bytes / kept:.2f} headers"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("row", nargs="?", default="sparseloco", help='such as "topk delay=3"')
    parser.add_argument("--link", default="100mbit+40ms")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--tokens", type=int, default=128, help="per site and step")
    parser.add_argument("--steps", type=int, default=30, help="timed, after one to warm up")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--store", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank is not None:
        dist.init_process_group("gloo", args.store, rank=args.rank, world_size=SITES)
        fine_tune(args)
        dist.barrier()
        dist.destroy_process_group()
        return
    # The ranks' namespaces cannot reach the hub.
    files = ["*.json", "*.txt", "*.safetensors"]
    model = snapshot_download(args.model, allow_patterns=files, ignore_patterns="*/*")
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "bench.diloco.overhead", *sys.argv[1:]]
        command += [f"--model={model}", f"--store=file://{folder}/store"]
        run_ranks(args.link, [[*command, f"--rank={rank}"] for rank in range(SITES)])


if __name__ == "__main__":
    main()
