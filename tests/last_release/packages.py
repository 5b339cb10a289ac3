"""Takes a revision's Python package from Git's history, and runs seeds on a package."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig

from testbed import ROOT, revisions

FOLDER = ROOT / "build" / "last-release"


def package_of(commit, uses_current_core):
    """Return the folder from which that commit's gradwire is imported."""
    tree = FOLDER / (f"{commit}-current-core" if uses_current_core else commit)
    revisions.unpack_for_build(commit, tree)
    if uses_current_core:
        for core in ROOT.glob("python/gradwire/_core.*"):
            shutil.copy(core, tree / "python/gradwire")
    else:  # With the flags of the main build, ccache has the files that are unchanged.
        subprocess.run([tree / "scripts/build.sh", "release", "gradwire_python"], check=True)
    return tree / "python"


def results_of(package, name, first, count):
    """Python runs without ``site``, whose editable install would hide the package."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    output, log = FOLDER / f"{name}.json", FOLDER / f"{name}.log"
    paths = package, ROOT / "tests", sysconfig.get_path("purelib")
    variables = {"PYTHONPATH": os.pathsep.join(map(str, paths)), "OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-S", "-m", "last_release.runner", package, output, first, count]
    with log.open("w") as file:
        if subprocess.call(
            [*map(str, command)], env=os.environ | variables, stdout=file, stderr=file
        ):
            sys.exit(f"the jobs on {package} have not ended; see {log}")
    return json.loads(output.read_text())
