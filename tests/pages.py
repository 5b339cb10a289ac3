"""Runs the code blocks of a page of the manual against an installed gradwire.

Fenced blocks of python, sh and cpp run in their order, in one folder that looks like the
checkout: `tests`, `build/release/gradwire` (also on the PATH), and a sample as grads.safetensors;
`make` only says what it would do. Python blocks share their names. A cpp block without main is put
into one, where `shape` and `bytes` are a tensor. A block is left out when the line before its fence
is `<!-- not run: REASON -->`.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest
from skips import check_marked_mpi, needs_program

ROOT = Path(__file__).resolve().parents[1]
BUILD = Path(os.environ.get("GRADWIRE_BUILD_DIR", ROOT / "build" / "release"))

FENCE = re.compile(r"^```(\w+)[^\n]*\n(.*?)^```\s*$", re.DOTALL | re.MULTILINE)
NOT_RUN = re.compile(r"<!-- not run: .+ -->\s*\Z")
LANGUAGES = ("python", "sh", "cpp")

CPP_BEGIN = """
#include <cstdint>
#include <vector>
int main() {
  const std::vector<std::uint64_t> shape{64, 32};
  const std::vector<std::uint8_t> bytes(64 * 32 * 2, 7);
"""


class Snippet(NamedTuple):
    line: int
    language: str
    code: str


def run(command: list[str], **options: object) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert result.returncode == 0, f"{command}\n{result.stdout}\n{result.stderr}"
    return result.stdout


def install(prefix: Path) -> Path:
    check_marked_mpi()
    if not (BUILD / "CMakeCache.txt").exists():
        pytest.skip("no build to install: run `make build`")
    run(["cmake", "--install", str(BUILD), "--prefix", str(prefix)])
    return prefix


def flags_of(prefix: Path) -> list[str]:
    """Return what pkg-config gives for compiling and linking."""
    needs_program("pkg-config")
    (package,) = prefix.rglob("gradwire.pc")
    return shlex.split(run(["pkg-config", "--cflags", "--libs", str(package)]))


def snippets(text: str) -> list[Snippet]:
    return [
        Snippet(text.count("\n", 0, match.start()) + 1, match[1], match[2])
        for match in FENCE.finditer(text)
        if match[1] in LANGUAGES and not NOT_RUN.search(text[: match.start()])
    ]


def enter(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "build").mkdir()
    (folder / "build" / "release").symlink_to(BUILD)
    (folder / "tests").symlink_to(ROOT / "tests")
    shutil.copy(ROOT / "tests/data/gpt-bf16-mid-r0.safetensors", folder / "grads.safetensors")
    tools = folder / "tools-on-path"
    tools.mkdir()
    make = tools / "make"
    make.write_text(f'#!/bin/sh\nexec {shutil.which("make")} --dry-run -C "{ROOT}" "$@"\n')
    make.chmod(0o755)
    path = [str(tools), str(BUILD), str(Path(sys.executable).parent), os.environ.get("PATH", "")]
    monkeypatch.setenv("PATH", os.pathsep.join(path))
    monkeypatch.chdir(folder)


def run_python(code: str, names: dict[str, object]) -> None:
    exec(compile(code, "snippet", "exec"), names)


def run_cpp(code: str, folder: Path, prefix: Path) -> None:
    if "int main" not in code:
        lines = code.splitlines(keepends=True)
        includes = [line for line in lines if line.startswith("#include")]
        rest = [line for line in lines if not line.startswith("#include")]
        code = "".join([*includes, CPP_BEGIN, *rest, "}\n"])
    source = folder / "snippet.cc"
    source.write_text(code)
    compiler = shutil.which(os.environ.get("CXX", "c++"))
    options = ["-std=c++20", "-o", str(folder / "snippet")]
    run([str(compiler), str(source), *options, *flags_of(prefix)])
    run([str(folder / "snippet")], cwd=folder)


def run_page(page: Path, prefix: Path, folder: Path) -> None:
    with pytest.MonkeyPatch.context() as monkeypatch:
        enter(folder, monkeypatch)
        names: dict[str, object] = {"__name__": "readme"}
        for snippet in snippets(page.read_text(encoding="utf-8")):
            try:
                if snippet.language == "python":
                    run_python(snippet.code, names)
                elif snippet.language == "cpp":
                    run_cpp(snippet.code, folder, prefix)
                else:
                    run(["bash", "-euo", "pipefail", "-c", snippet.code], timeout=120)
            except Exception as error:
                pytest.fail(f"{page.name}:{snippet.line}: {snippet.language} snippet: {error!r}")
