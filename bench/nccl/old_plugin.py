"""Build the plugin of an earlier revision, as a contender or baseline for the benchmarks."""

import argparse
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from testbed import revisions
from testbed.nccl.ranks import PLUGIN

_OPTIONS = ("-DGRADWIRE_PYTHON=OFF", "-DGRADWIRE_MPI=OFF")


def build(revision: str, folder: Path) -> Path:
    """Return the library, which is copied into `folder`."""
    with tempfile.TemporaryDirectory() as tree:
        revisions.unpack(revision, Path(tree))
        script = Path(tree, "scripts/build.sh")
        subprocess.run([script, "release", "gradwire_nccl_plugin", *_OPTIONS], check=True)
        folder.mkdir(parents=True, exist_ok=True)
        return Path(shutil.copy(Path(tree, "build/release", PLUGIN.name), folder))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("revision")
    parser.add_argument("folder", type=Path, help="receives the library")
    args = parser.parse_args()
    try:
        print(build(args.revision, args.folder))
    except ValueError as error:
        parser.error(str(error))
    except (subprocess.CalledProcessError, OSError) as error:
        sys.exit(f"the plugin of {args.revision} was not built: {error}")


if __name__ == "__main__":
    main()
