"""Predict what gradwire does to the step time of a job, and check it on these machines.

Start it as you start the job, for example:

    torchrun --nnodes 2 --nproc-per-node 8 --rdzv-backend c10d --rdzv-endpoint HOST \\
        -m gradwire.doctor --parameters 1.3B --dtype bf16 --step-ms 900

With --nccl it compares NCCL with and without the plugin; on one machine it checks the bits and
predicts the bytes and the memory for --ranks GPUs. Without --nccl it times attach() under DDP.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import math
import os
import sys
from collections.abc import Iterator
from datetime import timedelta
from functools import partial

import torch
import torch.distributed as dist

from gradwire._environment import is_disabled
from gradwire.doctor import interfaces, report
from gradwire.doctor.examination import SPECS, examine
from gradwire.doctor.job import DTYPES, LEARNING_RATE, Job
from gradwire.doctor.nccl import runs
from gradwire.doctor.nccl.check import check
from gradwire.doctor.nccl.findings import KINDS
from gradwire.doctor.trials import Contender
from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch._comm.peers import CollectiveError, Peers
from gradwire.torch._comm.rendezvous import NewGroup, first_line
from gradwire.torch._config.spec import parse_spec

_SUFFIXES = {"k": 1e3, "m": 1e6, "b": 1e9, "g": 1e9}
_MOST_MICRO_BATCHES = 4096
_MOST_RANKS = 2**20


def _parameters(text: str) -> int:
    scale = _SUFFIXES.get(text[-1:].lower())
    count = _number(text[:-1]) * scale if scale else _number(text)
    if not 1 <= count < math.inf:
        raise argparse.ArgumentTypeError(f"expected a count such as 350M or 1.3B, got {text!r}")
    return round(count)


def _duration(text: str) -> float:
    if not 0 <= _number(text) < 1e9:
        raise argparse.ArgumentTypeError(f"expected a number of at least 0, got {text!r}")
    return float(text)


def _timeout(text: str) -> float:
    if not 0.001 <= _number(text) < 1e9:
        raise argparse.ArgumentTypeError(f"expected a positive number of seconds, got {text!r}")
    return float(text)


def _learning_rate(text: str) -> float:
    if not 0 < _number(text) <= 1:
        raise argparse.ArgumentTypeError(f"expected a rate such as 3e-4, up to 1, got {text!r}")
    return float(text)


def _whole_number(least: int, most: int, text: str) -> int:
    if not (text.isdecimal() and least <= int(text) <= most):
        raise argparse.ArgumentTypeError(
            f"expected a whole number from {least} to {most}, got {text!r}"
        )
    return int(text)


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError:
        return math.nan


def _spec(text: str) -> str:
    try:
        parse_spec(text)
    except ArgumentError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return text


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "gradwire.doctor", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--nccl", choices=KINDS, help="check the NCCL plugin, for this kind of job")
    add("--parameters", type=_parameters, required=True, help="trained, or all for lora: 1.3B")
    add(
        "--dtype",
        choices=DTYPES,
        required=True,
        help="of the gradients. autocast: float32 gradients of a bf16 computation, as under DDP's "
        "autocast, torchtitan, Megatron and FSDP2's bf16 policy. DeepSpeed, and "
        "FSDP under Accelerate, the Trainer or Lightning, reduce in bf16 or fp16. "
        "autocast_fp16: the same for an fp16 computation",
    )
    add("--step-ms", type=_duration, required=True, help="on one device, without communication")
    add(
        "--learning-rate",
        type=_learning_rate,
        default=LEARNING_RATE,
        help="of Adam; with --nccl it determines how much weights change (default: %(default)s)",
    )
    add(
        "--micro-batches",
        type=partial(_whole_number, 1, _MOST_MICRO_BATCHES),
        default=1,
        help="accumulated in a step, all of which --step-ms includes (default: 1)",
    )
    add(
        "--ranks",
        type=partial(_whole_number, 2, _MOST_RANKS),
        help="with --nccl on one machine: the GPUs of the cluster to predict (default: these)",
    )
    add("--specs", type=_spec, nargs="+", default=SPECS, help=f"default: {' '.join(SPECS)}")
    add("--device", help="a device type; default: the accelerator, if there is one")
    add("--backend", help="of your job; default: PyTorch's for the device")
    add("--timeout", type=_timeout, default=120, help="seconds to wait for a rank (default: 120)")
    add("--json", action="store_true", help="print JSON, for scripts and bug reports")
    # DeepSpeed's launcher and torch.distributed.launch pass this. Both also set LOCAL_RANK.
    add("--local_rank", "--local-rank", type=int, help=argparse.SUPPRESS)
    return parser


def _own_device(kind: str | None) -> torch.device:
    if kind is None and torch.accelerator.is_available():
        kind = torch.accelerator.current_accelerator().type
    device = torch.device(kind or ("cuda" if torch.cuda.is_available() else "cpu"))
    if device.type in ("cpu", "mps"):  # no backend takes tensors of the second
        return torch.device("cpu")
    module = getattr(torch, device.type, None)
    if module is None or not module.is_available():
        raise ArgumentError(f"--device: this PyTorch has no usable {device.type} device")
    index = int(os.environ.get("LOCAL_RANK", "0")) % module.device_count()
    module.set_device(index)
    return torch.device(device.type, index)


def _start_group(args: argparse.Namespace, device: torch.device) -> None:
    """gradwire's own connections come first, because they name a rank that cannot be reached."""
    timeout = timedelta(seconds=args.timeout)
    store, rank, world = next(dist.rendezvous("env://", timeout=timeout))
    if world == 1:
        raise ArgumentError("there is only one rank; start the doctor on all nodes of the job")
    interfaces.survey(dist.PrefixStore("doctor/interfaces", store), rank, world)
    peers = Peers(NewGroup(dist.PrefixStore("doctor", store), rank, world), timeout)
    try:
        peers.agree([f"{name}={value}" for name, value in vars(args).items()], "arguments differ")
    finally:
        peers.close()
    backend = args.backend or dist.Backend.default_device_backend_map.get(device.type)
    # PyTorch's Gloo would listen at the host name's address, which may be a loopback address.
    given = os.environ.get("GLOO_SOCKET_IFNAME", "")
    os.environ["GLOO_SOCKET_IFNAME"] = peers.interface.interface
    can_bind = device.type != "cpu" and backend != "gloo"
    options = {"timeout": timeout, **({"device_id": device} if can_bind else {})}
    dist.init_process_group(backend, store=store, rank=rank, world_size=world, **options)
    os.environ["GLOO_SOCKET_IFNAME"] = given


def _announce(contender: Contender) -> None:
    if dist.get_rank() == 0:
        sys.stderr.write(f"Timing {report.label(contender)}\n")


@contextlib.contextmanager
def _libraries_print_to_stderr() -> Iterator[None]:
    """Some versions of Gloo and NCCL print to standard output, which is for the report alone."""
    saved = os.dup(1)
    os.dup2(2, 1)
    try:
        yield
    finally:
        ctypes.CDLL(None).fflush(None)
        os.dup2(saved, 1)
        os.close(saved)


def main(arguments: list[str] | None = None) -> int:
    """Return 0, or 1 if the ranks cannot work together or a result is wrong."""
    parser = _parser()
    args = parser.parse_args(arguments)
    del args.local_rank  # The ranks compare all other arguments.
    if args.nccl and (args.specs != SPECS or args.backend not in (None, "nccl")):
        parser.error("--specs and --backend are for attach(), and do not apply with --nccl")
    if args.ranks and not args.nccl:
        parser.error("--ranks applies only with --nccl")
    if not {"RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"} <= set(os.environ):
        parser.error("start it with torchrun on all nodes of the job; see --help")
    if is_disabled() and not runs.is_child():
        parser.error("GRADWIRE_DISABLE is set, so there is nothing to measure")
    job = Job(
        args.parameters, args.dtype, args.step_ms / 1e3, args.learning_rate, args.micro_batches
    )
    if runs.is_child():
        runs.be_child(job, args.nccl, lambda: _own_device(args.device), args.timeout)
        return 0
    try:
        if args.nccl:
            return check(job, args.nccl, args.timeout, as_json=args.json, ranks=args.ranks)
        with _libraries_print_to_stderr():
            device = _own_device(args.device)
            _start_group(args, device)
            findings = examine(job, args.specs, device, _announce)
    except (GradwireError, CollectiveError, RuntimeError, ValueError) as error:
        sys.stderr.write(f"gradwire.doctor, rank {os.environ['RANK']}: {first_line(error)}\n")
        return 1
    if dist.get_rank() == 0:
        sys.stdout.write((report.as_json if args.json else report.as_text)(findings) + "\n")
        sys.stdout.flush()
    dist.barrier()
    dist.destroy_process_group()
    return int(bool(findings.faults))


if __name__ == "__main__":
    sys.exit(main())
