"""Whole DDP steps of BERT on shaped links, with gradwire and on plain NCCL. It needs root.

Two ranks pose as hosts on one GPU, which they share in time slices. A step's computation so counts
twice, and a kernel of NCCL that waits takes time from the other rank. Contenders take turns, and
each time is a median. The model has random weights, and the tokens follow Zipf's law.
"""

import argparse
import contextlib
import copy
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import gradwire.torch
import torch
import torch.distributed as dist
import transformers

from bench.gpu import ranks
from testbed import links

#: The options of ``attach``. "host" is the route that does not use the kernels, and "local"
#: exchanges nothing.
CONTENDERS: dict[str, tuple[str, dict[str, Any]] | None] = {
    "nccl": None,
    "lossless": ("lossless", {}),
    "auto": ("auto", {}),
    "host": ("lossless", {"piece_elements": 2**20}),
    "dgc": ("dgc(warmup=0)", {}),
    "local": None,
}
WARM_UP = {"auto": 13}  # Its two trials take 12 steps.
TURNS = 3


def shape(gbit: float) -> None:
    """A rate of 0 leaves the link as fast as the host's cores make it."""
    rate = f"rate {gbit or 1000}gbit burst {max(256, int(100 * (gbit or 100)))}k latency 50ms"
    subprocess.run(f"tc qdisc replace dev {links.INTERFACE} root tbf {rate}".split(), check=True)
    dist.barrier()


def make_step(model: torch.nn.Module, precision: str, batch: int) -> Callable[[], float]:
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    zipf = 1 / torch.arange(1, 30_000, device="cuda")

    def step() -> float:
        began = time.perf_counter()
        tokens = torch.multinomial(zipf, batch * 128, replacement=True).view(batch, 128)
        with torch.autocast("cuda", torch.bfloat16, precision == "autocast"):
            loss = model(tokens, labels=tokens[:, 0] % 2).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        torch.cuda.synchronize()
        return 1e3 * (time.perf_counter() - began)

    return step


def measure(args: argparse.Namespace, bert: torch.nn.Module, precision: str) -> str:
    with contextlib.ExitStack() as cleanup:
        steps, states = {}, {}
        for name in args.contenders:
            own = copy.deepcopy(bert).to(torch.bfloat16 if precision == "bf16" else torch.float32)
            model = own
            if name != "local":
                model = torch.nn.parallel.DistributedDataParallel(own, gradient_as_bucket_view=True)
            if (choice := CONTENDERS[name]) is not None:
                states[name] = gradwire.torch.attach(model, choice[0], **choice[1])
                cleanup.callback(states[name].close)
            steps[name] = make_step(model, precision, args.batch)
            for _ in range(WARM_UP.get(name, 3)):
                steps[name]()
        times: dict[str, list[float]] = {name: [] for name in steps}
        for _ in range(TURNS):
            for name, step in steps.items():
                times[name] += [step() for _ in range(args.steps)]
        ms = {name: statistics.median(each) for name, each in times.items()}
        cells = [f"{ms['nccl']:.0f} ms"]
        for name in args.contenders[1:]:
            stats = states[name].stats() if name in states else None
            note = f"{stats.size_fraction:.2g}" if stats else "0"
            note = stats.route if stats and name == "auto" else note
            cells.append(f"{ms['nccl'] / ms[name]:.2f} ({note})")
        return " | ".join(cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gbit", nargs="+", type=float, default=[1, 10, 25, 0], help="0: unshaped")
    parser.add_argument("--precisions", nargs="+", default=["bf16", "autocast"])
    parser.add_argument("--contenders", nargs="+", default=[*CONTENDERS], choices=CONTENDERS)
    parser.add_argument("--batch", type=int, default=32, help="sequences of 128 tokens per rank")
    parser.add_argument("--steps", type=int, default=3, help="in each of three turns")
    parser.add_argument("--layers", type=int, default=12)
    parser.add_argument("--width", type=int, default=768)
    parser.add_argument("--set", nargs="+", default=[], metavar="NAME=VALUE", help="for NCCL")
    args = parser.parse_args()
    args.contenders = list(dict.fromkeys(["nccl", *args.contenders]))
    if ranks.is_rank():
        sizes = {"hidden_size": args.width, "intermediate_size": 4 * args.width}
        config = transformers.BertConfig(num_hidden_layers=args.layers, **sizes)
        bert = transformers.BertForSequenceClassification(config).to(ranks.join())
        torch.manual_seed(dist.get_rank())
        for gbit in args.gbit:
            shape(gbit)
            for precision in args.precisions:
                row = measure(args, bert, precision)
                ranks.report(f"| {gbit or 'unshaped'} | {precision} | {row} |")
        dist.destroy_process_group()
        return
    variables = {"NCCL_SOCKET_IFNAME": links.INTERFACE} | dict(s.split("=") for s in args.set)
    with links.network(links.Link(100_000, 0), 2) as spaces:
        prefixes = [links.on_host(space, host) for host, space in enumerate(spaces)]
        rows = ranks.launch("bench.gpu.steps", sys.argv[1:], prefixes, 1, variables)
    print("Speed over plain NCCL's, with the share of the bytes, or the route that `auto` chose.\n")
    print("| Gbit/s | Precision |", " | ".join(args.contenders), "|")
    print("|---|---|" + "--:|" * len(args.contenders), *rows, sep="\n")


if __name__ == "__main__":
    main()
