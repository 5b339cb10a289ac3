"""A stand-in for CUDA, on which NVIDIA's NCCL and the CUDA build of PyTorch run without a GPU.

`runtime` has CUDA's functions, `kernels` has NCCL's kernels, and `operators` has PyTorch's.
"""

import subprocess
from importlib import metadata
from pathlib import Path

from testbed import ROOT

RUNTIME = ROOT / "build/nccl/libcuda.so.1"
OPERATORS = ROOT / "build/nccl/operators.so"
_VENV = ROOT / "build/venv-cuda"
#: DeepSpeed and PEFT are here.
OPTIONAL_PACKAGES = str(_VENV / "optional")
#: Megatron-Core and torchtitan are here.
TRAINER_PACKAGES = str(_VENV / "trainers")
#: This prefix runs a command with the CUDA build of PyTorch on the stand-in.
ON_CUDA = str(Path(__file__).with_name("run.sh"))

#: These describe the imaginary hardware. NCCL connects on first use only if cuMem is enabled.
NCCL_SETTINGS = {
    "NCCL_TOPO_FILE": str(Path(__file__).with_name("topology.xml")),
    "NCCL_P2P_DISABLE": "1",
    "NCCL_IB_DISABLE": "1",
    "NCCL_CUMEM_ENABLE": "1",
    "NCCL_CUMEM_HOST_ENABLE": "0",
}

#: With these variables glibc keeps freed memory. Otherwise a large model spends a third of its time
#: on page faults in the temporary results of the stand-in's operators.
REUSE_MEMORY = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(2**40),
}


def _run_setup(script: str) -> None:
    if subprocess.run([ROOT / script], check=False).returncode:
        raise RuntimeError(f"{script} failed")


def install() -> None:
    """Install the CUDA build of PyTorch and compile the stand-in, unless that has been done."""
    _run_setup("scripts/setup_cuda.sh")


def install_trainers() -> None:
    """Install Megatron-Core and torchtitan too."""
    install()
    _run_setup("scripts/setup_trainers.sh")


def releases() -> str:
    """Name the installed PyTorch and its NCCL, for a report."""
    folders = list(map(str, _VENV.glob("lib/*/site-packages")))
    found = {package.name: package.version for package in metadata.distributions(path=folders)}
    return f"PyTorch {found['torch']} with NCCL {found['nvidia-nccl-cu13']}"
