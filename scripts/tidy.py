"""Run clang-tidy on the C++ files that tidy_exempt.txt does not list, or on the given files.

Parsing headers takes most of the time, so many files are checked as one translation unit. A unit
that has passed is checked again only if a file that it includes has changed.
"""

import hashlib
import json
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

import nanobind

ROOT = Path(__file__).resolve().parents[1]
FOLDERS = ("tests", "testbed", "src", "include", "cli", "python", "fuzz", "bench", "examples")
OTHER_CPU = "_avx2.h" if platform.machine() == "aarch64" else "_neon.h"  # does not compile here
#: These files define the same function as another file of their unit would.
CHECKED_ALONE = (
    "_fuzz.cc",
    "checkpoint_rank.cc",
    "collectives_test.cc",
    "stand_in.h",
    "faulty_saves.cc",
    "few_statistics.cc",
    "run_loops.cc",
    "spin.cc",
    "without_repeats.cc",
)
PASSES = Path(os.environ.get("GRADWIRE_CI_CACHE", ROOT / "build"), "tidy")


def checked_files() -> list[Path]:
    exempt = {ROOT / line for line in (ROOT / "scripts/tidy_exempt.txt").read_text().splitlines()}
    paths = [path for folder in FOLDERS for path in sorted((ROOT / folder).rglob("*"))]
    return [path for path in paths if path.suffix in (".cc", ".h") and path not in exempt]


def compiler_flags() -> list[str]:
    system = [sysconfig.get_path("include"), nanobind.include_dir()]
    if (torch := find_spec("torch")) and torch.origin:  # for testbed/accelerator and LibTorch
        headers = Path(torch.origin).with_name("include")
        system += [str(headers), str(headers / "torch/csrc/api/include")]
    system += map(str, sorted(ROOT.glob("build/nv*/nvidia/*/include")))  # CUDA, NCCL and nvCOMP
    if shutil.which("mpicxx"):
        system += re.findall(r"-I(\S+)", subprocess.getoutput("mpicxx -show"))
    return [
        "-std=c++20",
        "-DOMPI_SKIP_MPICXX",
        "-DZLIB_CONST",
        '-DGRADWIRE_VERSION="0"',
        '-DGRADWIRE_TESTS_DIR="tests"',
        *(
            f"-I{ROOT / folder}"
            for folder in ("include", "src", "cli", "tests/cpp", "testbed/cpp", "testbed")
        ),
        *(f"-isystem{folder}" for folder in system),
    ]


def findings(files: list[Path]) -> str:
    """Return clang-tidy's report on these files, which is empty if they pass."""
    with tempfile.NamedTemporaryFile("w", suffix=".cc") as unit:
        unit.writelines(f'#include "{path}"  // NOLINT\n' for path in files)
        unit.flush()
        command = [
            str(Path(sys.executable).with_name("clang-tidy")),
            f"--config-file={ROOT / '.clang-tidy'}",
            "--header-filter=.",  # A pattern with hundreds of names would be slow to match.
            "--line-filter=" + json.dumps([{"name": str(path)} for path in files]),
            "--warnings-as-errors=*",
            "--quiet",
            unit.name,
            "--",
            *compiler_flags(),
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    if "clang-diagnostic-error" in done.stdout and len(files) > 1:  # local names may have clashed
        print(f"tidy: splitting the unit of {files[0]}; see CHECKED_ALONE", file=sys.stderr)
        return findings(files[: len(files) // 2]) + findings(files[len(files) // 2 :])
    return f"{done.stdout}{done.stderr}clang-tidy failed\n" if done.returncode else ""


def hash_of_inputs(files: list[Path]) -> str | None:
    """Hash all that the findings depend on, but not the checkout's path. None if that fails."""
    unit = "".join(f'#include "{path}"\n' for path in files)
    command = ["c++", "-M", "-MT", "unit", *compiler_flags(), "-xc++", "-"]
    done = subprocess.run(command, input=unit, capture_output=True, text=True, check=False)
    if done.returncode:
        return None
    digest = hashlib.sha256((version("clang-tidy") + unit.replace(str(ROOT), "")).encode())
    included = shlex.split(done.stdout.replace("\\\n", ""))[1:]
    for path in (Path(__file__), ROOT / ".clang-tidy", *map(Path, included)):
        digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()


def cached_findings(files: list[Path]) -> str:
    key = hash_of_inputs(files)
    if key and (PASSES / key).exists():
        return ""
    report = findings(files)
    if key and not report and key == hash_of_inputs(files):
        PASSES.mkdir(parents=True, exist_ok=True)
        (PASSES / key).touch()
    return report


def unit_of(path: Path) -> tuple[str, ...]:
    parts = path.parent.relative_to(ROOT).parts
    if path.name == "libtorch.h" or parts == ("include", "gradwire", "libtorch"):
        # LibTorch is slow to parse, so these join their tests.
        return ("tests", "libtorch")
    if path.name.endswith(CHECKED_ALONE):
        return (*parts, path.name)
    if parts[0] in ("src", "include") and parts[1:2] != ("methods",):
        return ("src",)
    return parts[: 1 if parts[0] == "cli" else 2]


def main() -> int:
    by_unit = defaultdict(list)
    for path in [Path(name).resolve() for name in sys.argv[1:]] or checked_files():
        if not path.name.endswith(OTHER_CPU):
            by_unit[unit_of(path)].append(path)
    with ThreadPoolExecutor(2) as pool:
        report = "".join(pool.map(cached_findings, by_unit.values()))
    print(report, end="")
    return 1 if report else 0


if __name__ == "__main__":
    sys.exit(main())
