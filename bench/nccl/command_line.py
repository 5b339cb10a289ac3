"""What the command lines of the NCCL benchmarks share."""

import argparse
import os
import shutil
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from bench.nccl import ranks


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def add_contenders(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--plugin", type=Path, default=ranks.PLUGIN, help="what the contender `gradwire` loads")
    add(
        "--contenders",
        nargs="+",
        default=["gradwire"],
        help="socket, gradwire or a plugin's path, each with optional variables, as in "
        "gradwire,GRADWIRE_NCCL_THREADS=2; such variables are not inherited (default: gradwire)",
    )
    add("--baseline", help="the contender to compare with (default: socket)")


def run_as_root(parser: argparse.ArgumentParser, run: Callable[[argparse.Namespace], None]) -> None:
    args = parser.parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):  # Unwinding removes the namespaces.
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    try:
        if os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc")):
            parser.error("shaping links needs root and the ip and tc commands of iproute2")
        run(args)
    except ValueError as error:
        parser.error(str(error))
    except (RuntimeError, OSError) as error:
        sys.exit(str(error))
