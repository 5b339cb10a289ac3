"""Takes the sources of an earlier revision from Git's history."""

import subprocess
import sys
from pathlib import Path

from testbed import ROOT


def commit_of(revision: str) -> str:
    """Return the first eight digits of its hash, or raise ValueError if Git does not have it."""
    command = ["git", "rev-parse", "--verify", "--quiet", f"{revision}^{{commit}}"]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if found.returncode:
        raise ValueError(f"Git lacks {revision}; in a shallow clone, run git fetch --unshallow")
    return found.stdout[:8]


def unpack(revision: str, folder: Path) -> None:
    archive = subprocess.check_output(["git", "archive", commit_of(revision)], cwd=ROOT)
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)


def unpack_for_build(revision: str, folder: Path) -> None:
    """Unpack it once, and let its scripts/build.sh use this Python environment."""
    if not (folder / ".venv").exists():
        unpack(revision, folder)
        (folder / ".venv").symlink_to(sys.prefix)
