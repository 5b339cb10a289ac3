"""Run a benchmark that only prints its results, and save them with their revision and machine."""

import argparse
import shlex
import subprocess
import sys
from pathlib import Path

from bench.common import machine
from bench.common.reports import report_text


def as_markdown(printed: str) -> str:
    """Keep Markdown tables as they are, and other output with its own alignment."""
    text = printed.rstrip()
    return f"{text}\n" if "\n|" in f"\n{text}" else f"```text\n{text}\n```\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--append", action="store_true", help="keep the file's earlier results")
    parser.add_argument("output", type=Path, help="a Markdown file, unchanged if the run fails")
    parser.add_argument("module", help="such as bench.nccl.deltas")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    args = parser.parse_args()
    command = ["-m", args.module, *args.arguments]
    about = machine.provenance() | {"command": shlex.join(["python", *command])}
    args.output.parent.mkdir(parents=True, exist_ok=True)
    printed = ""
    with subprocess.Popen([sys.executable, *command], stdout=subprocess.PIPE, text=True) as process:
        for line in process.stdout or ():
            print(line, end="", flush=True)
            printed += line
    if process.returncode:
        sys.exit(f"{args.module} failed with status {process.returncode}")
    with args.output.open("a" if args.append else "w") as file:
        gap = "\n" if file.tell() else ""
        file.write(gap + report_text(args.module, about, as_markdown(printed)))


if __name__ == "__main__":
    main()
