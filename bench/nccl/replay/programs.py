"""Compile the recorder and the driver on first use."""

import os
import subprocess
from pathlib import Path

from testbed import ROOT
from testbed.cuda import RUNTIME
from testbed.nccl import ranks

RECORDER = ranks.FOLDER / "libnccl-net-recorder.so"
DRIVER = ranks.FOLDER / "replay-driver"
_SOURCES = Path(__file__).parent


def build() -> None:
    ranks.install(ranks.RELEASE)
    _compile(RECORDER, "recorder.cc", "-shared", "-fPIC", "-Wl,-z,nodelete")
    _compile(DRIVER, "driver.cc", "-O2", str(RUNTIME), "-Wl,-rpath,$ORIGIN")


def _compile(target: Path, source: str, *flags: str) -> None:
    inputs = [_SOURCES / source, *_SOURCES.glob("*.h"), RUNTIME]
    if target.exists() and all(path.stat().st_mtime < target.stat().st_mtime for path in inputs):
        return
    partial = target.with_suffix(f".{os.getpid()}")
    command = [os.environ.get("CXX", "c++"), "-std=c++20", "-Wall", "-Wextra", f"-I{ROOT}/src"]
    command += [f"-I{ROOT}/testbed"]
    command += [str(_SOURCES / source), *flags, "-pthread", "-ldl", "-o", str(partial)]
    if subprocess.run(command, check=False).returncode:
        raise RuntimeError(f"{source} does not compile")
    partial.replace(target)
