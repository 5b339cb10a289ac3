"""Record the messages that a job of two ranks sends on NCCL's ring."""

import os
import subprocess
import tempfile
from pathlib import Path

from testbed import ROOT, cuda
from testbed.nccl.ranks import plugin_variables
from testbed.nccl.torchrun import torchrun

_SOURCES = Path(__file__).parent


def record(job: str, model: str, steps: int, plugin: Path, target: Path) -> None:
    """Create the folder `target`, with the files HOST.data and HOST.events."""
    cuda.install()
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent.absolute()) as scratch:
        variables = plugin_variables(_compile_recorder(Path(scratch)))
        variables |= {"RECORDED_PLUGIN": str(plugin), "NCCL_NET": "gradwire", "NCCL_ALGO": "Ring"}
        variables |= {"GRADWIRE_NCCL_COMPRESS": "never"}
        (folder := Path(scratch) / "recording").mkdir()
        script = str(_SOURCES / "recorded_rank.py")
        torchrun([script, str(folder), job, model, str(steps)], [[], []], 1, variables, folder)
        folder.rename(target)


def _compile_recorder(folder: Path) -> Path:
    library = folder / "libnccl-net-recorder.so"
    command = [os.environ.get("CXX", "c++"), "-std=c++20", "-Wall", "-Wextra", f"-I{ROOT}/src"]
    command += [str(_SOURCES / "recorder.cc"), "-shared", "-fPIC", "-Wl,-z,nodelete"]
    subprocess.run([*command, "-pthread", "-ldl", "-o", str(library)], check=True)
    return library
