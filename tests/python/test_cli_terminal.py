"""The command as people type it: zstd's options, help, paths, pipes and the status line."""

import json
import os
import pty
import select
import subprocess
import tarfile
from pathlib import Path

import gradwire
import numpy as np
import pytest
from cli_testing import TOOL, model, npy, run

ARRAY = npy(np.random.default_rng(0).standard_normal((100, 100), "f4"))


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("x.npy").write_bytes(ARRAY)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("compres", "compress"), ("chekcout", "checkout"), ("decomp", "decompress")],
)
def test_a_misspelled_command_gets_a_suggestion(typed, meant):
    for arguments in ([typed, "x.npy"], ["help", typed]):
        run(*arguments, code=1, warns=f"did you mean '{meant}'?")


def test_without_arguments_and_input_it_asks_for_a_command():
    done = subprocess.run([TOOL], stdin=subprocess.DEVNULL, capture_output=True, check=False)
    assert (done.returncode, b"subcommand" in done.stderr) == (1, True)


def test_help_is_a_command():
    assert run("help").stdout == run("--help").stdout
    assert run("help", "checkout").stdout == run("checkout", "--help").stdout


@pytest.mark.parametrize(
    ("short", "level"),
    [
        ("-c x.npy", 2),
        ("-0c x.npy", 0),
        ("--fast --stdout x.npy", 0),
        ("x.npy -c3 -T0", 3),
        ("compress -19 -T 2 -c x.npy", 3),
        ("-1", 1),
        ("", 2),
    ],
)
def test_the_options_of_zstd_compress(short, level):
    expected = run("compress", "x.npy", "--level", level, "-o", "-").stdout
    assert run(*short.split(), stdin=ARRAY).stdout == expected


def test_the_options_of_zstd_decompress_test_and_list():
    run("--rm", "x.npy")
    assert run("-dc", "x.npy.gw").stdout == ARRAY
    assert run("-3", "-T0", "-d", stdin=Path("x.npy.gw").read_bytes()).stdout == ARRAY
    assert run("-t", "x.npy.gw").stdout == run("verify", "x.npy.gw").stdout
    assert run("-l", "x.npy.gw").stdout == run("info", "x.npy.gw").stdout
    run("compress", "-d", "x.npy.gw", code=1, warns="decompress")
    run("-d", "x.npy.gw", "-o", code=1, warns="needs a value")
    run("-d", "--rm", "-o-3", "x.npy.gw")
    run("-k", "--", "-3")
    assert sorted(os.listdir()) == ["-3", "-3.gw"]


@pytest.mark.parametrize("options", ["", " -3 -T0", " --no-checksum --long=27 -v --method hhuff"])
def test_tar_uses_it_as_its_compressor(options):
    tar = ["tar", "-I", f"{TOOL}{options}", "-f", "all.tar.gw"]
    subprocess.run([*tar, "-c", "x.npy"], check=True)
    run("decompress", "all.tar.gw")
    with tarfile.open("all.tar") as archive:
        assert archive.getnames() == ["x.npy"]
    assert subprocess.run([*tar, "-xO"], check=True, capture_output=True).stdout == ARRAY


def test_several_files_and_concatenated_ones_go_through_pipes():
    Path("empty").touch()
    packed = run("-c", "x.npy", "./empty", "x.npy").stdout
    assert run("-d", stdin=packed).stdout == 2 * ARRAY
    assert run("-t", stdin=packed).stdout.count(b": ok") == 3
    run("-d", "--max-output", len(ARRAY) + 999, stdin=packed, code=5, warns="--max-output")
    run("-d", stdin=packed[:-1], code=3)
    run("-fv", "x.npy")
    assert run("-dc", "x.npy.gw", "x.npy.gw").stdout == 2 * ARRAY
    assert run("-d", stdin=run().stdout).stdout == b""


@pytest.mark.parametrize("name", ["vae.sft", "blob", "weights.pt"])
@pytest.mark.parametrize("content", [ARRAY, model({"w": np.ones(3, "f4")})], ids=["npy", "sft"])
def test_a_file_comes_back_under_its_own_name(name, content):
    Path("folder").mkdir()
    Path("folder", name).write_bytes(content)
    run("--rm", f"folder/{name}")
    assert len(gradwire.load(f"folder/{name}.gw")) == 1
    run("-dr", "--rm", "folder")
    assert [(p.name, p.read_bytes()) for p in Path("folder").iterdir()] == [(name, content)]


def test_a_store_lists_its_versions_and_has_a_latest_one():
    run("delta", "--chain", "store", "x.npy", "--version", 7)
    Path("x.npy").write_bytes(ARRAY[:-1] + b"\0")
    run("delta", "--chain", "store", "x.npy")
    anchor, delta = (path.stat().st_size for path in sorted(Path("store").glob("*.gw")))
    lines = run("info", "store").stdout.decode().splitlines()
    assert [line.split() for line in lines[2:]] == [
        ["7", "40,000", f"{anchor:,}", "-", "-"],
        ["8", "40,000", "-", f"{delta:,}", "7"],
    ]
    report = json.loads(run("info", "--json", "store").stdout)
    assert [v["delta_bytes"] for v in report["stores"][0]["versions"]] == [None, delta]
    assert len(report["files"]) == 2
    assert run("checkout", "store", "latest", "-c").stdout == Path("x.npy").read_bytes()
    run("checkout", "store", "newest", "-c", code=1, warns="'latest'")


def test_a_budget_may_be_a_share_of_the_input():
    half = run("compress", "x.npy", "-c", "--budget", len(ARRAY) // 2).stdout
    assert run("compress", "x.npy", "-c", "--budget", "50%").stdout == half
    for share in ("0%", "101%", "%", "nan%", "5x%"):
        run("compress", "x.npy", "--budget", share, code=1, warns="share")


def test_a_tilde_is_the_home_folder_and_a_url_is_no_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    run("delta", "--chain=~/store", "x.npy")
    assert run("checkout", f"file://{tmp_path}/home/store", "-c").stdout == ARRAY
    for command in ("delta --chain s3://b/k x.npy", "compress x.npy -o gs://b/", "info hf://a/b"):
        run(*command.split(), code=1, warns="is a URL")
    assert sorted(os.listdir()) == ["home", "x.npy"]
    Path("home").rename("~")  # where earlier releases put such a store
    assert run("checkout", "~/store", "-c").stdout == ARRAY


def test_pipes_and_devices_get_the_data_and_nothing_else():
    packed = run("compress", "x.npy", "-c").stdout
    assert run("compress", "/dev/stdin", "-o", "/dev/stdout", stdin=ARRAY).stdout == packed
    run("compress", os.devnull, code=1, warns="-o")
    os.mkfifo("pipe")
    with subprocess.Popen([TOOL, "compress", "-q", "x.npy", "-o", "pipe"]):
        assert Path("pipe").read_bytes() == packed
    assert Path("pipe").is_fifo()


@pytest.mark.slow
def test_a_terminal_shows_a_status_line_during_a_wait_and_erases_it_for_the_result():
    os.mkfifo("pipe")
    screen, terminal = pty.openpty()
    with subprocess.Popen([TOOL, "compress", "pipe"], stdout=terminal, stderr=terminal):
        is_shown = select.select([screen], [], [], 120)[0]  # while nothing can advance
        Path("pipe").write_bytes(ARRAY)
    assert is_shown
    shown = b""
    while not shown.endswith(b"\n"):
        shown += os.read(screen, 65536)
    os.close(screen)
    os.close(terminal)
    *statuses, result = shown.split(b"\r\x1b[K")
    assert statuses[1].startswith(b"compress  ")
    assert result.startswith(b"pipe -> pipe.gw")
