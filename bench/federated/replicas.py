"""Two torchft replicas on a shaped link, with Gloo and with gradwire. Needs root."""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torchft
from gradwire.integrations.torchft import ProcessGroupGradwire
from torchft.checkpointing.pg_transport import PGTransport
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo

from bench.common.tables import markdown_table
from testbed.launch import run_ranks
from testbed.links import INTERFACE, address
from testbed.models import Text

CASES = [("DDP", torch.bfloat16), ("DDP", torch.float32), ("DiLoCo", torch.float32)]
WARM_UP, ROUNDS, LOCAL_STEPS = 2, 5, 4
FIRST_PORT = 29500


class Run(NamedTuple):
    first_s: float  #: the round that forms the quorum
    median_s: float
    sent: float  #: bytes per round on the network interface
    weights: Any


def train(group: Any, method: str, dtype: Any, rank: int, lighthouse: str) -> Run:
    task = Text(seed=0, ranks=2, rank_batch=2)
    model, batches = task.model.to(dtype), task.batches(0)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    store = torch.distributed.TCPStore(address(rank), 0, is_master=True)
    manager = torchft.Manager(
        group,
        model.load_state_dict,
        model.state_dict,
        min_replica_size=2,
        use_async_quorum=method == "DDP",
        replica_id=str(rank),
        rank=0,
        world_size=1,
        hostname=address(rank),
        store_addr=address(rank),
        store_port=store.port,
        lighthouse_addr=lighthouse,
        checkpoint_transport=PGTransport(group, timedelta(seconds=60), torch.device("cpu")),
        init_sync=False,
        max_retries=0,
    )
    seconds, sent = [], []
    with contextlib.ExitStack() as stack:
        stack.callback(group.shutdown)
        stack.callback(manager.shutdown)
        if method == "DDP":
            task.model = torchft.DistributedDataParallel(manager, model)
            optimizer = torchft.Optimizer(manager, optimizer)
        else:
            outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
            stack.enter_context(DiLoCo(manager, [model], optimizer, outer, LOCAL_STEPS))
        for done in range(WARM_UP + ROUNDS):
            began = time.perf_counter()
            while manager.current_step() == done:
                optimizer.zero_grad()
                task.loss(next(batches)[rank]).backward()
                optimizer.step()
            seconds.append(time.perf_counter() - began)
            sent.append(int(Path(f"/sys/class/net/{INTERFACE}/statistics/tx_bytes").read_text()))
        torch.distributed.barrier()
    weights = torch.nn.utils.parameters_to_vector(model.parameters()).view(torch.uint8)
    per_round = (sent[-1] - sent[WARM_UP - 1]) / ROUNDS
    return Run(seconds[0], statistics.median(seconds[WARM_UP:]), per_round, weights)


def replica(rank: int) -> None:
    port, rows = FIRST_PORT, []
    torch.distributed.init_process_group("gloo", f"tcp://{address(0)}:{port}", None, 2, rank)
    for method, dtype in CASES:
        runs = []
        for group in (torchft.ProcessGroupGloo(), ProcessGroupGradwire()):
            port += 1
            lighthouse = LighthouseServer(f"{address(0)}:{port}", 2) if rank == 0 else None
            torch.distributed.barrier()
            runs.append(train(group, method, dtype, rank, f"http://{address(0)}:{port}"))
            if lighthouse is not None:
                lighthouse.shutdown()
        gloo, ours = runs
        cells = [
            f"{method}, {str(dtype).removeprefix('torch.')}",
            f"{gloo.sent / 1e6:.2f} / {ours.sent / 1e6:.2f}",
            f"{gloo.median_s * 1e3:.0f} / {ours.median_s * 1e3:.0f}",
            f"{gloo.median_s / ours.median_s:.2f}",
            f"{gloo.first_s:.1f} / {ours.first_s:.1f}",
            "yes" if torch.equal(gloo.weights, ours.weights) else "no",
        ]
        rows.append(cells)
    torch.distributed.destroy_process_group()
    if rank == 0:
        heading = ["MB per round", "ms per round", "Speed-up", "First round, s", "Bit-identical"]
        print(markdown_table(["Gloo / gradwire", *heading], rows))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--link", default="100mbit", help="such as 1gbit or 100mbit+40ms")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.rank is None:
        command = [sys.executable, "-m", "bench.federated.replicas"]
        run_ranks(args.link, [[*command, f"--rank={rank}"] for rank in range(2)])
    else:
        replica(args.rank)


if __name__ == "__main__":
    main()
