"""Make faults show that happen while a process exits."""

import subprocess
from pathlib import Path


def slow_exit(folder):
    """Return variables under which the exit takes long, and freed memory is overwritten."""
    source, library = Path(__file__).with_name("slow_exit.c"), folder / "slow_exit.so"
    subprocess.run(["cc", "-shared", "-fPIC", source, "-o", library], check=True)
    return {"LD_PRELOAD": str(library), "MALLOC_PERTURB_": "165"}
