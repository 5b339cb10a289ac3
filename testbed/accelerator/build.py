"""Compiles the simulated device against the installed PyTorch, once for each state of both."""

import fcntl
import hashlib
import os
import shutil
import subprocess
from pathlib import Path

import torch

_SOURCES = Path(__file__).parent
_OUTPUT = _SOURCES.parents[1] / "build" / "accelerator"


def library():
    """Return the path of the shared library. Processes that need it wait for one compiler."""
    sources = sorted([*_SOURCES.glob("*.h"), *_SOURCES.glob("*.cc")])
    digest = hashlib.sha256(b"".join(map(Path.read_bytes, sources))).hexdigest()[:16]
    path = _OUTPUT / f"{torch.__version__}-{digest}.so"
    _OUTPUT.mkdir(parents=True, exist_ok=True)
    with (_OUTPUT / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            _compile(path.with_suffix(".tmp"))
            path.with_suffix(".tmp").replace(path)
    return path


def _compile(path):
    root = Path(torch.__file__).parent
    compiler, compiled = os.environ.get("CXX", "c++"), path.with_suffix(".o")
    launcher = ["ccache"] if shutil.which("ccache") else []  # It caches no command that also links.
    flags = ["-std=c++20", "-fPIC", "-Wall", "-Wextra", "-isystem", root / "include"]
    env = os.environ | {"CCACHE_BASEDIR": str(_SOURCES.parents[1])}
    for command in (
        [*launcher, compiler, *flags, "-c", _SOURCES / "library.cc", "-o", compiled],
        [compiler, "-shared", compiled, "-o", path, f"-L{root / 'lib'}", "-lc10", "-ltorch_cpu"],
    ):
        result = subprocess.run(command, cwd=_OUTPUT, env=env, capture_output=True, text=True)
        if result.returncode:
            raise RuntimeError(f"the simulated device does not compile:\n{result.stderr}")
