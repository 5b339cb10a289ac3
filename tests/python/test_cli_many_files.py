"""The small files of a folder are flushed together, and are as safe as any other output."""

import re
import resource
import subprocess
from pathlib import Path

import numpy as np
import pytest
from cli_testing import TOOL, run, snapshot
from skips import needs_program

COUNT = 300


@pytest.fixture(autouse=True)
def folder_of_arrays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("in/sub").mkdir(parents=True)
    for i in range(COUNT):
        np.save(f"in/{'sub/' * (i % 2)}{i}.npy", np.full(9, i))


def test_they_come_back_within_a_small_limit_on_open_files() -> None:
    def limit() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))

    for command in ("compress in -o packed", "decompress packed -o back"):
        subprocess.run([TOOL, *command.split(), "-q"], check=True, preexec_fn=limit)
    assert snapshot(Path("back")) == snapshot(Path("in"))


def traced(*options: str) -> subprocess.CompletedProcess[str]:
    needs_program("strace")
    command = ["strace", "-y", "-o", "calls", *options, TOOL, "compress", "-q", "in", "-o", "out"]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_each_is_on_disk_before_it_has_its_name_and_folders_are_flushed_rarely() -> None:
    assert traced("-e", "trace=fsync,link,linkat").returncode == 0
    flushed, unflushed_folders, folder_flushes, named = set(), set(), 0, 0
    for line in Path("calls").read_text().splitlines():
        if call := re.match(r"fsync\(\d+<(.*)>\)", line):
            flushed.add(path := Path(call[1]))
            folder_flushes += path.is_dir()
            unflushed_folders.discard(path)
        elif line.startswith("link"):
            temporary, name = (Path(x).resolve() for x in re.findall(r'"(.*?)"', line))
            flushed.remove(temporary)
            unflushed_folders.add(name.parent)
            named += 1
    assert (named, unflushed_folders) == (COUNT, set())
    assert folder_flushes < COUNT / 20


def test_a_file_that_cannot_be_flushed_is_reported_and_stops_no_other() -> None:
    done = traced("-e", "trace=fsync", "-e", "inject=fsync:error=EIO:when=20")
    assert (done.returncode, done.stderr.count("Input/output error")) == (2, 1)
    assert len(list(Path("out").rglob("*.gw"))) == COUNT - 1
    assert not list(Path("out").rglob(".gradwire-??????"))
    run("compress", "in", "-o", "out")
    run("verify", "out")
