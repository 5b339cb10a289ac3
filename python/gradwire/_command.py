"""Finding the command `gradwire`, a native program that is installed with this package."""

from __future__ import annotations

import os
import shutil
import sysconfig
from pathlib import Path

NOT_FOUND = "the command 'gradwire' is neither beside this Python package nor in PATH"


def find_command() -> str | None:
    """Prefer the one that was installed together with this package."""
    packages = Path(__file__).parents[1]
    # The first folder is that of `pip install --target`. Other installations put their packages
    # into PREFIX/lib/pythonX.Y/site-packages.
    folders = [packages / "bin"]
    if packages.name.endswith("-packages"):
        folders.append(packages.parents[2] / "bin")
    path = [*map(str, folders), sysconfig.get_path("scripts"), *os.get_exec_path()]
    return shutil.which("gradwire", path=os.pathsep.join(path))
