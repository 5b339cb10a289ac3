"""A command whose input changes fails, and removes and replaces nothing."""

import os
import signal
from pathlib import Path

import numpy as np
import pytest
from cli_testing import TOOL, npy, run
from killing import _EXITKILL, _SETOPTIONS, _SYSCALL, _start, _trace

OLD, NEW = (npy(np.random.default_rng(k).standard_normal((50, 50), "f4")) for k in range(2))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("m").mkdir()
    for name in ("old.npy", "m/a.npy", "m/b.npy", "m/c.npy"):
        Path(name).write_bytes(OLD)
    Path("new.npy").write_bytes(NEW)
    run("compress", "new.npy", "-o", "packed.gw")
    run("delta", "old.npy", "new.npy", "-o", "delta.gw")
    for path in Path().rglob("*.*"):
        os.utime(path, (0, 0))  # so that a write changes the time, however coarse the clock is


def exit_code_with(change, command, moment):
    """Run the tool, and call `change` at its first system call at which `moment` holds."""
    process = _start([str(TOOL), *command.split()])
    os.waitpid(process, 0)
    _trace(_SETOPTIONS, process, _EXITKILL)
    number, is_changed = 0, False
    while True:
        _trace(_SYSCALL, process, number)
        _, status = os.waitpid(process, 0)
        if not os.WIFSTOPPED(status):
            assert is_changed
            return os.waitstatus_to_exitcode(status)
        number = 0 if os.WSTOPSIG(status) == signal.SIGTRAP else os.WSTOPSIG(status)
        if not is_changed and moment(process):
            change()
            is_changed = True


def has_mapped(name):
    return lambda process: f"/{name}\n" in Path(f"/proc/{process}/maps").read_text()


def is_writing(_process):
    return any(Path().rglob(".gradwire-??????"))


def append(path):
    with path.open("ab") as file:
        file.write(b"more")


def replace(path):
    Path("next").write_bytes(path.read_bytes())
    Path("next").replace(path)


def rewrite(path):
    with path.open("r+b") as file:
        file.write(path.read_bytes()[:1])


def file_names():
    return sorted(str(path) for path in Path().rglob("*") if path.is_file())


@pytest.mark.slow
@pytest.mark.parametrize("change", [append, replace, rewrite])
@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("compress --rm new.npy", "new.npy"),
        ("compress --rm new.npy --max-error 0.1", "new.npy"),
        ("decompress --rm packed.gw", "packed.gw"),
        ("delta old.npy new.npy -o out", "old.npy"),
        ("delta old.npy new.npy -o out", "new.npy"),
        ("apply old.npy delta.gw -o out", "delta.gw"),
        ("apply --in-place old.npy delta.gw", "old.npy"),
        ("verify packed.gw", "packed.gw"),
        ("info new.npy", "new.npy"),
    ],
)
def test_every_command_notices_a_change(command, name, change):
    before = file_names()
    assert exit_code_with(lambda: change(Path(name)), command, has_mapped(name)) == 2
    assert file_names() == before
    assert Path("old.npy").read_bytes().startswith(OLD)


def test_a_write_through_a_mapping_is_noticed_although_it_leaves_the_time():
    mapped = np.load("new.npy", mmap_mode="r+")
    mapped[0, 0] = 1  # only the first write to a page changes the time
    assert exit_code_with(lambda: mapped.put(0, 2), "compress new.npy", is_writing) == 2
    assert not Path("new.npy.gw").exists()


def test_a_file_that_is_open_for_writing_is_compressed_but_not_removed():
    with Path("new.npy").open("ab"):
        run("compress", "--rm", "new.npy", code=2, warns="open for writing")
        run("compress", "new.npy")
    assert Path("new.npy").read_bytes() == NEW


CHANGES_OF_A_FOLDER = {
    "earlier file": lambda: Path("m/a.npy").write_bytes(NEW),
    "later file": lambda: Path("m/c.npy").write_bytes(NEW),
    "new file": lambda: Path("m/d.npy").write_bytes(NEW),
}


@pytest.mark.slow
@pytest.mark.parametrize("change", CHANGES_OF_A_FOLDER)
@pytest.mark.parametrize("command", ["compress m -o out", "delta --chain out m"])
def test_a_folder_that_is_saved_again_meanwhile_is_an_error(command, change):
    assert exit_code_with(CHANGES_OF_A_FOLDER[change], command, has_mapped("b.npy")) == 2
    assert not list(Path("out").glob("*.anchor.gw"))


def test_no_further_file_is_removed_after_a_change():
    change = CHANGES_OF_A_FOLDER["earlier file"]
    assert exit_code_with(change, "compress --rm m", has_mapped("a.npy")) == 2
    assert {"a.npy", "b.npy", "c.npy"} <= set(os.listdir("m"))


@pytest.mark.parametrize("flags", ["--method qsgd", "--max-error 0.1 -q", "--budget 25%"])
def test_a_lossy_rm_warns_that_the_original_is_gone(flags):
    run("compress", "--rm", "new.npy", *flags.split(), warns="the original values are gone")
    assert not Path("new.npy").exists()
    run("compress", "--rm", "old.npy", "--max-error", 0)
