"""The arguments and the start-up that the plugin's benchmarks share."""

import argparse
import os
import shutil
import signal
import sys
from collections.abc import Callable
from pathlib import Path

from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN

DEFAULT = "(default: %(default)s)"


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def add_contenders(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--plugin", type=Path, default=PLUGIN, help="what the contender `gradwire` loads")
    add(
        "--contenders",
        nargs="+",
        default=["gradwire"],
        help="socket, gradwire or a plugin's path, each with optional variables, as in "
        "gradwire,GRADWIRE_NCCL_THREADS=2; such variables are not inherited (default: gradwire)",
    )
    add("--baseline", help="the contender to compare with (default: socket)")
    add("--verbose", action="store_true", help="show what the plugin prints")


def contenders_of(args: argparse.Namespace, baseline: str = "socket") -> list[Contender]:
    """Return the baseline, and then the contenders."""
    names = [args.baseline or baseline, *args.contenders]
    return [Contender.parse(name, args.plugin.absolute()) for name in names]


def naming_baseline(heading: list[str], args: argparse.Namespace) -> list[str]:
    """Keep a table's heading from saying "NCCL" if --baseline has replaced NCCL's sockets."""
    return [cell.replace("NCCL", "the baseline") for cell in heading] if args.baseline else heading


def show_messages(contender: Contender, log: str) -> None:
    for line in log.splitlines():
        if line.startswith("gradwire:"):
            print(f"[{contender.label}] {line}", flush=True)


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
