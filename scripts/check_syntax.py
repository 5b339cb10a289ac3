"""Check a preset's sources with -fsyntax-only: scripts/check_syntax.py PRESET [cmake arguments].

It takes about half as long as a build, but misses what only code generation and linking report.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent


def check(unit: dict[str, str]) -> bool:
    """Tell whether the compiler accepts an entry of compile_commands.json."""
    command = shlex.split(unit["command"])
    output = command.index("-o")
    del command[output : output + 2]
    command[command.index("-c")] = "-fsyntax-only"
    done = subprocess.run(
        ["ccache", *command] if shutil.which("ccache") else command,
        cwd=unit["directory"],
        env=os.environ | {"CCACHE_BASEDIR": str(ROOT)},
        capture_output=True,
        text=True,
    )
    print(f"{os.path.relpath(unit['file'], ROOT)}\n{done.stdout}{done.stderr}", end="", flush=True)
    return done.returncode == 0


def main(preset: str, *options: str) -> int:
    configure = ["cmake", "--preset", preset, "--log-level=WARNING", *options]
    subprocess.run(configure, cwd=ROOT, stdout=subprocess.DEVNULL, check=True)
    units = json.loads((ROOT / "build" / preset / "compile_commands.json").read_text())
    jobs = int(os.environ.get("CMAKE_BUILD_PARALLEL_LEVEL") or os.cpu_count() or 1)
    with ThreadPoolExecutor(jobs) as pool:
        passed = sum(pool.map(check, units))
    print(f"syntax: {passed} of {len(units)} units passed")
    return 0 if 0 < passed == len(units) else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if sys.argv[1:] else __doc__)
