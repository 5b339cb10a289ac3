"""Record a release: the files and checkpoints that it writes.

    . RELEASE/.venv/bin/activate && cd tests
    PYTHONPATH=.. GRADWIRE_CLI=RELEASE/build/release/gradwire \\
        python -m compatibility.record RELEASE compatibility/VERSION

RELEASE is a built checkout whose environment has Lightning. 0.1.0 is commit 842d05c, 0.2.0 is
3641a10, 0.3.0 is f88be4c3, 0.4.0 is f16c9ce9, 0.5.0 is 352d3130, 0.6.0 is ebf2e254, 0.7.0 is
ca0cbf9d, 0.8.0 is e788bce6, 0.9.0 is e257d761, 0.10.0 is 7dbb1398, 0.11.0 is 226f64a3, 0.12.0 is
3a6a17f3, 0.13.0 is f3c007e1, 0.14.0 is 324765cd, 0.15.0 is 80525d32, 0.16.0 is 980a87b1, 0.17.0 is
4af48411, 0.18.0 is d5262f94, and 0.19.0 is e70b4c76. The `record_*` modules follow the newest
recorded release: extend them for the next one, and add it to releases.py. A recording is never
rewritten.
"""

import os
import shutil
import sys
import tempfile
from pathlib import Path

import gradwire
from cli_testing import TOOL
from compatibility.record_checkpoints import write_checkpoints
from compatibility.record_files import write_files


def main(release, output):
    for path in (Path(gradwire.__file__), TOOL):
        if not path.resolve().is_relative_to(release):
            sys.exit(f"{path} is not part of {release}; set PYTHONPATH and GRADWIRE_CLI")
    output.mkdir()
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
        write_files()
        write_checkpoints()
        shutil.make_archive(output / "files", "xztar", folder)


if __name__ == "__main__":
    main(*(Path(name).resolve() for name in sys.argv[1:]))
