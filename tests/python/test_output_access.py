"""No output is open to a user who may not read its sources. The kernel is the judge."""

import os
import shutil
import stat
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from cli_testing import TOOL, model, run

pytestmark = pytest.mark.skipif(os.getuid() != 0, reason="needs root to act as other users")

TEAM, OTHER_TEAM, FRIEND, STRANGER = 2001, 2002, 1005, 1006
#: A user and a group each. Group 0 is that of the writer.
PEOPLE = {
    "member": (1001, TEAM),
    "neighbour": (1002, OTHER_TEAM),
    "colleague": (1003, 0),
    "friend": (FRIEND, FRIEND),
    "stranger": (STRANGER, STRANGER),
}
#: Each command, and the sources of what it writes into out/.
COMMANDS = {
    "compress new/w.safetensors -o out/w.gw": ["new/w.safetensors"],
    "compress new/w.safetensors --method qsgd -o out/w.gw": ["new/w.safetensors"],
    "compress new/w.safetensors --max-error 0.1 -o out/w.gw": ["new/w.safetensors"],
    "compress - -o out/w.gw < new/w.safetensors": ["new/w.safetensors"],
    "compress new -o out/": ["new/w.safetensors", "new"],
    "compress new -o out/sub/": ["new/w.safetensors", "new"],
    "decompress packed/w.safetensors.gw -o out/w.safetensors": ["packed/w.safetensors.gw"],
    "decompress packed/w.safetensors.gw --tensor w -o out/w.npy": ["packed/w.safetensors.gw"],
    "decompress packed -o out/": ["packed/w.safetensors.gw", "packed"],
    "delta old/w.safetensors new/w.safetensors -o out/w.gw": [
        "old/w.safetensors",
        "new/w.safetensors",
    ],
    "delta old new -o out/sub/": ["old/w.safetensors", "old", "new"],
    "apply old/w.safetensors delta/w.safetensors.gw -o out/w.safetensors": [
        "old/w.safetensors",
        "delta/w.safetensors.gw",
    ],
    "apply old delta -o out/sub/": ["old", "delta", "delta/w.safetensors.gw"],
    "delta --chain out/store new": ["new/w.safetensors", "new"],
    "checkout store -o out/w.safetensors": ["store/00000000.anchor.gw", "store"],
    "checkout store -o out/sub/": ["store/00000000.anchor.gw", "store"],
}


def acl(user: int, bits: int, group_bits: int) -> bytes:
    entries = [(1, 7, -1), (2, bits, user), (4, group_bits, -1), (16, bits, -1), (32, 0, -1)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


def close(path: str, reader: str) -> None:
    """Leave the path to its owner and to one of PEOPLE, or to "nobody" else."""
    bits = 5 if Path(path).is_dir() else 4
    os.chown(path, -1, TEAM)
    os.chmod(path, (bits | 2) << 6 | (bits << 3) * (reader == "member"))
    if reader == "friend":
        os.setxattr(path, "system.posix_acl_access", acl(FRIEND, bits, 0))


def readers(path: Path) -> set[str]:
    found = set()
    try:
        for name, (user, group) in PEOPLE.items():
            os.setresgid(group, 0, 0)
            os.setresuid(user, 0, 0)
            found |= {name} if os.access(path, os.R_OK) else set()
    finally:
        os.setresuid(0, 0, 0)
        os.setresgid(0, 0, 0)
    return found


def execute(command: str, **options: object) -> bytes:
    line = f"./gradwire {command}"
    return subprocess.run(line, shell=True, check=True, capture_output=True, **options).stderr


def outputs() -> list[Path]:
    found = [path for path in Path("out").rglob("*") if path.is_file()]
    assert found
    return found


@pytest.fixture(autouse=True)
def public_sources(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Other users cannot enter pytest's own folders."""
    umask, groups = os.umask(0o022), os.getgroups()
    os.setgroups([])
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)
        monkeypatch.chdir(folder)
        Path("gradwire").symlink_to(TOOL)
        values = np.random.default_rng(0).standard_normal((64, 64), "f4")
        for name in ("old", "new"):
            values[0, 0] += 1
            Path(name).mkdir()
            Path(name, "w.safetensors").write_bytes(model({"w": values}))
        run("compress", "new", "-o", "packed")
        run("delta", "old", "new", "-o", "delta")
        run("delta", "--chain", "store", "new")
        Path("out").mkdir()
        yield
    os.setgroups(groups)
    os.umask(umask)


@pytest.mark.parametrize("reader", ["nobody", "member", "friend"])
@pytest.mark.parametrize("command", COMMANDS)
def test_an_output_has_no_more_readers_than_any_source(command: str, reader: str) -> None:
    for source in COMMANDS[command]:
        for place in ("plain", "setgid", "default ACL", "existing"):
            if place == "existing" and "--chain" in command:
                continue  # It replaces no version.
            shutil.rmtree("out")
            Path("out").mkdir()
            if place == "setgid":
                os.chown("out", -1, OTHER_TEAM)
                os.chmod("out", 0o2755)
            if place == "default ACL":
                os.setxattr("out", "system.posix_acl_default", acl(STRANGER, 7, 7))
            if place == "existing":
                execute(command)
                assert all(readers(path) == set(PEOPLE) for path in outputs())
            mode = os.stat(source).st_mode
            close(source, reader)
            is_refused = place == "existing" and command.startswith("checkout")
            if is_refused:
                # The command would leave alone a file that has the version already.
                for path in outputs():
                    path.write_bytes(Path("old/w.safetensors").read_bytes())
                run(*command.split(), "-f", code=2, warns=f"its source {source} is closed")
                shutil.rmtree("out")
                Path("out").mkdir()
            said = execute(command + " -f" * (place == "existing"))
            if place == "existing" and not is_refused:
                assert b"fewer users may read it now" in said, source
            for path in outputs():
                assert readers(path) <= {reader}, (source, place, path)
                if place in ("plain", "setgid"):
                    assert readers(path) == {reader} - {"nobody"}, (source, place, path)
            if reader == "friend":
                os.removexattr(source, "system.posix_acl_access")
            os.chmod(source, mode)


def test_sources_of_two_groups_leave_the_output_to_its_owner() -> None:
    close("old/w.safetensors", "member")
    close("new/w.safetensors", "member")
    os.chown("new/w.safetensors", -1, OTHER_TEAM)
    execute("delta old/w.safetensors new/w.safetensors -o out/w.gw")
    assert readers(Path("out/w.gw")) == set()


@pytest.mark.parametrize("exists", [False, True])
def test_a_group_that_cannot_be_kept_does_not_pass_its_rights_on(exists: bool) -> None:
    Path("gradwire").unlink()
    shutil.copy(TOOL, "gradwire")
    os.chown("out", 1002, -1)
    for path in ["new/w.safetensors"] + ["out/w.gw"] * exists:
        Path(path).touch()
        close(path, "member")
        os.chown(path, 1002, -1)
    execute("compress -f new/w.safetensors -o out/w.gw", user=1002, group=0)
    assert readers(Path("out/w.gw")) <= {"neighbour", "member"}


def test_a_private_delta_updates_no_file_that_others_read() -> None:
    close(delta := "delta/w.safetensors.gw", "member")
    before = (old := Path("old/w.safetensors")).read_bytes()
    run("apply", "--in-place", old, delta, code=2, warns=f"its source {delta} is closed")
    assert (old.read_bytes(), readers(old)) == (before, set(PEOPLE))
    close(str(old), "member")
    run("apply", "--in-place", old, delta)
    assert (old.read_bytes(), readers(old)) == (Path("new/w.safetensors").read_bytes(), {"member"})


def test_a_repeated_command_closes_an_equal_output() -> None:
    execute("compress new/w.safetensors -o out/w.gw")
    close("new/w.safetensors", "nobody")
    execute("compress new/w.safetensors -o out/w.gw")
    assert readers(Path("out/w.gw")) == set()


def test_files_keep_their_modes_in_the_copy_of_a_private_folder() -> None:
    close("new", "member")
    execute("compress new -o out/sub")
    assert stat.S_IMODE(os.stat("out/sub").st_mode) == 0o750
    assert stat.S_IMODE(os.stat("out/sub/w.safetensors.gw").st_mode) == 0o644
