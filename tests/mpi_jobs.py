"""Compiles small programs against the MPI library, and runs them under Open MPI."""

import os
import subprocess
from pathlib import Path

import pytest
from skips import needs_program

from testbed import ROOT

BUILD = Path(os.environ.get("GRADWIRE_BUILD_DIR", ROOT / "build/release"))
OPEN_MPI = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl_vader_single_copy_mechanism": "none",
}
LIBRARIES = [BUILD / "libgradwire_mpi.a", BUILD / "libgradwire.a", "-lzstd", "-ldl"]


def needs_open_mpi():
    if not LIBRARIES[0].exists():
        pytest.skip("needs a build with MPI")
    needs_program("mpirun")
    if "open-mpi" not in subprocess.check_output(["mpirun", "--version"], text=True):
        pytest.skip("needs Open MPI")


def compile_job(folder, name, source):
    (folder / f"{name}.cc").write_text(source)
    command = ["mpicxx", "-std=c++20", "-DOMPI_SKIP_MPICXX", "-pthread", f"-I{ROOT}/include"]
    subprocess.run([*command, f"{name}.cc", *LIBRARIES, "-o", name], cwd=folder, check=True)
    return folder / name


def run_job(command, variables):
    # On SIGTERM, the launcher also ends the ranks.
    return subprocess.run(
        ["timeout", "--foreground", "--kill-after=10", "300", *map(str, command)],
        env=os.environ | OPEN_MPI | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
