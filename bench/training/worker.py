"""One host of the training benchmark. run.py starts it with a folder that holds jobs.json."""

import gc
import json
import os
import signal
import statistics
import sys
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import gradwire
import torch
import torch._dynamo  # PyTorch would import it on first use, in every rank
import torch.distributed as dist
from gradwire.doctor.examination import examine
from gradwire.doctor.job import Job

from bench.training.captured import autocast_capture
from bench.training.replay import load_sample, with_random_signs
from bench.training.report import Row, summary
from bench.training.suites import LOCAL, REAL_AUTOCAST, TORCH_SPECS, Case
from bench.training.trainers import BY_KIND, Trainer
from testbed.links import INTERFACE

MAX_TUNING_STEPS = 80
KINDS_WITH_OPTIMIZER = ("fsdp2", "optimizer", "diloco")


def load_gradients(case: Case, captures: Path, elements: int | None) -> list[torch.Tensor]:
    """Each rank gets the captured rows in a different rotation."""
    if case.dtype == REAL_AUTOCAST:
        path = autocast_capture(captures, case.model, case.micro_batches)
    else:
        path = captures / f"{case.model}-{'f32' if case.dtype == 'f32' else 'bf16'}.safetensors"
    dtype = torch.bfloat16 if case.dtype == "bf16" else torch.float32
    return [rows.roll(dist.get_rank(), 0).to(dtype) for rows in load_sample(path, elements)]


def host_bytes() -> int:
    """The bytes that have left this host, read while no rank is in a step."""
    dist.barrier()
    sent = int(Path("/sys/class/net", INTERFACE, "statistics/tx_bytes").read_text())
    dist.barrier()
    return sent


def timed_step(trainer: Trainer, gradients: list[torch.Tensor]) -> dict[str, float]:
    wall, cpu = time.perf_counter(), time.process_time()
    trainer.step(gradients)
    return {
        "step_ms": (time.perf_counter() - wall) * 1e3,
        "cpu_ms": (time.process_time() - cpu) * 1e3,
    }


def from_all_ranks(value: Any) -> list[Any]:
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def tune(trainer: Trainer, gradients: list[torch.Tensor]) -> int:
    """Step until `auto` has chosen. Returns the number of steps."""
    for steps in range(MAX_TUNING_STEPS):
        choice = trainer.stats().choice if trainer.stats else None
        if choice is None or choice.reason != "not measured yet":
            return steps
        trainer.step(gradients)
    raise RuntimeError(f"auto has not chosen a spec after {MAX_TUNING_STEPS} steps")


def medians(steps: list[dict[str, float]]) -> dict[str, float]:
    """The median over steps, averaged over ranks."""
    ranks = from_all_ranks({name: statistics.median(s[name] for s in steps) for name in steps[0]})
    return {name: round(statistics.fmean(r[name] for r in ranks), 2) for name in steps[0]}


def train(trainer: Trainer, schedule: list[list[torch.Tensor]], warm_up: int) -> Row:
    """Take the steps back to back, as a job does: TCP restarts slowly on an idle connection."""
    tuning_steps = tune(trainer, schedule[0])
    for gradients in schedule[:warm_up]:
        trainer.step(gradients)
    before = host_bytes()
    steps = [timed_step(trainer, gradients) for gradients in schedule[warm_up:]]
    sent = max(from_all_ranks(host_bytes() - before))
    stats = trainer.stats() if trainer.stats else None
    return {
        "measured": medians(steps) | {"wire_bytes": round(sent / len(steps))},
        "steps_ms": [round(cost["step_ms"], 1) for cost in steps],
        "level": getattr(stats, "level", None),
        "choice": stats.choice.spec if stats and stats.choice else None,
        "tuning_steps": tuning_steps,
    }


def predict(case: Case, specs: list[str], gradients: list[torch.Tensor]) -> dict[str, float]:
    """The doctor's step times in ms. It learns of the job only what its command line takes."""
    job = Job(sum(map(torch.numel, gradients)), case.dtype, case.compute_ms / 1e3)
    own = [spec for spec in specs if spec not in TORCH_SPECS and ":" not in spec]
    return {
        LOCAL * p.contender.sums_nodes_first + p.contender.name: round(1e3 * p.step_s, 1)
        for p in examine(job, own, torch.device("cpu")).predictions
    }


def measure(job: dict[str, Any]) -> Iterator[Row]:
    """Yield a row per spec. That of a spec which gradwire rejects has the key "error"."""
    case, captures = Case(**job["case"]), Path(job["captures"])
    torch.manual_seed(dist.get_rank())
    gradients = load_gradients(case, captures, job["elements"])
    weights = load_sample(captures / "weights" / f"{case.model}.safetensors", job["elements"])
    has_optimizer = case.kind in KINDS_WITH_OPTIMIZER
    schedule = [
        with_random_signs(gradients) if has_optimizer else gradients
        for _ in range(job["warm_up"] + job["steps"])
    ]

    def run(spec: str) -> tuple[Row, list[torch.Tensor]]:
        gc.collect()  # ends the threads and connections of the previous spec
        trainer = BY_KIND[case.kind](spec, weights, gradients[0].dtype, case.compute_ms)
        return train(trainer, schedule, job["warm_up"]), trainer.result_bits()

    plain, plain_bits = run(case.baseline)
    predicted = predict(case, job["specs"], gradients) if case.kind == "doctor" else {}
    for spec in job["specs"]:
        row = job["case"] | {"spec": spec, "elements": sum(map(torch.numel, gradients))}
        if spec in predicted:
            row["predicted_ms"] = {"plain": predicted["plain"], "measured": predicted[spec]}
        try:
            result, bits = run(spec)
        except gradwire.ArgumentError as error:  # raised on every rank
            yield row | {"error": str(error)}
            continue
        equal = all(from_all_ranks(all(map(torch.equal, bits, plain_bits))))
        # ShardedOptimizer steps float32 master weights; tuning makes extra optimizer steps.
        comparable = case.kind != "optimizer" and not (has_optimizer and result["tuning_steps"])
        yield row | {"plain": plain["measured"], **result, "equal": equal if comparable else None}


def run_rank(local_rank: int, folder: Path, host: int, hosts: int, per_host: int) -> None:
    # A rank gets SIGINT when its parent ends, and Python's handler cannot interrupt a collective.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    rank, ranks = host * per_host + local_rank, hosts * per_host
    as_in_torchrun = {
        "RANK": rank,
        "WORLD_SIZE": ranks,
        "LOCAL_RANK": local_rank,
        "LOCAL_WORLD_SIZE": per_host,
        "GROUP_RANK": host,
        "GROUP_WORLD_SIZE": hosts,
    }
    os.environ.update({name: str(value) for name, value in as_in_torchrun.items()})
    dist.init_process_group(
        "gloo", f"file://{folder}/store", timedelta(minutes=5), world_size=ranks, rank=rank
    )
    for job in json.loads((folder / "jobs.json").read_text()):
        for row in measure(job):
            if rank == 0:
                print(summary(row), flush=True)
                with (folder / "rows.jsonl").open("a") as rows:
                    print(json.dumps(row), file=rows)
    dist.barrier()
    dist.destroy_process_group()


def main(folder: Path, host: int, hosts: int, per_host: int) -> None:
    """Fork the host's ranks, which share the time and memory of the imports."""
    gc.freeze()  # a full collection of PyTorch's modules takes as long as a step
    arguments = (folder, host, hosts, per_host)
    torch.multiprocessing.start_processes(run_rank, arguments, per_host, start_method="fork")


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
