"""Build the plugin of an earlier revision, as a contender or baseline for the benchmarks."""

import argparse
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from testbed import ROOT
from testbed.nccl.ranks import PLUGIN

_OPTIONS = ("-DGRADWIRE_PYTHON=OFF", "-DGRADWIRE_MPI=OFF")


def build(revision: str, folder: Path) -> Path:
    """Return the library, which is copied into `folder`."""
    command = ["git", "archive", f"{revision}^{{commit}}"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise ValueError(f"Git lacks {revision}; in a shallow clone, run git fetch --unshallow")
    with tempfile.TemporaryDirectory() as tree:
        subprocess.run(["tar", "-x"], input=archive.stdout, cwd=tree, check=True)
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
