"""The recorded releases, oldest first."""

import subprocess
from pathlib import Path

import pytest

FOLDER = Path(__file__).parent
RELEASES = [
    *("0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0"),
    *("0.11.0", "0.12.0", "0.13.0", "0.14.0", "0.15.0", "0.16.0", "0.17.0", "0.18.0"),
    "0.19.0",
]
#: The next release repeats every checkpoint of these, as test_repeated_checkpoints.py verifies.
REPEATED = ["0.10.0", "0.11.0", "0.12.0", "0.13.0", "0.15.0", "0.16.0"]


def since(first):
    """Mark a test as one for each release from ``first`` on."""
    return pytest.mark.parametrize("release", RELEASES[RELEASES.index(first) :])


def checkpoints_since(first):
    """Like ``since``, but leave the releases with repeated checkpoints to the exhaustive tier."""
    cases = [
        pytest.param(release, marks=[pytest.mark.exhaustive] if release in REPEATED else [])
        for release in RELEASES[RELEASES.index(first) :]
    ]
    return pytest.mark.parametrize("release", cases)


def unpack(release, target, name="files"):
    (archive,) = (FOLDER / release).glob(f"{name}.tar.*")
    subprocess.run(["tar", "xf", archive, "-C", target], check=True)
