"""Stores of versions: what the tool writes a subscriber follows, and the other way round."""

from __future__ import annotations

import json
import os
import resource
import subprocess
from collections.abc import Callable
from pathlib import Path

import gradwire
import pytest
from cli_testing import TOOL, model, run
from killing import is_killed_at_change
from weight_versions import VERSIONS, assert_same, blank, publish_all

FILES = [model(state) for state in VERSIONS]


def publish(store: Path, index: int, *options: object) -> str:
    """Add a version by the tool."""
    source = store.with_name("next.safetensors")
    source.write_bytes(FILES[index])
    return run("delta", "--chain", store, source, *options).stdout.decode()


def checked_out(store: Path, *version: object) -> bytes:
    return run("checkout", store, *version, "-o", "-").stdout


def refused(*arguments: object, code: int) -> str:
    done = run(*arguments, code=code)
    assert done.stderr.count(b"\n") == 1
    return done.stderr.decode()


def names_in(store: Path) -> list[str]:
    return sorted(name.removesuffix(".gw") for name in os.listdir(store))


def test_a_subscriber_follows_what_the_tool_writes(tmp_path: Path) -> None:
    store = tmp_path / "store"
    subscriber, held = gradwire.WeightSubscriber(store), blank(VERSIONS[0])
    for version in range(7):
        text = publish(store, version, "--anchor-every", 3)
        assert f"version {version}," in text
        report = subscriber.update(held)
        assert (report.to_version, report.from_version) == (
            version,
            version - 1 if version else None,
        )
        assert_same(held, VERSIONS[version])
    assert subscriber.verify() == []
    assert names_in(store) == sorted(
        [f"{v:08}.anchor" for v in (0, 3, 6)]
        + [f"{v:08}.delta" for v in range(1, 7)]
        + ["manifest.json"]
    )
    for version in range(7):
        assert checked_out(store, version) == FILES[version]
        assert_same(gradwire.WeightSubscriber(store).checkout(version), VERSIONS[version])
    assert b"7 versions" in run("verify", store).stdout


def test_the_tool_reads_and_continues_what_a_trainer_publishes(tmp_path: Path) -> None:
    store = tmp_path / "store"
    publish_all(store, VERSIONS[:4], first=10, anchor_every=3)
    run("verify", store)
    for version in (11, 13):
        run("checkout", store, version, "-f", "-o", tmp_path / "x.safetensors")
        run("compress", tmp_path / "x.safetensors", "-f", "-o", tmp_path / "x.gw")
        assert_same(gradwire.load(tmp_path / "x.gw"), VERSIONS[version - 10])
    assert "version 20," in publish(store, 4, "--version", 20)
    publish_all(store, [VERSIONS[5]], first=21)
    assert "version 22," in publish(store, 6)
    assert gradwire.WeightSubscriber(store).verify() == []
    run("verify", store)
    assert checked_out(store) == FILES[6]
    assert_same(gradwire.WeightSubscriber(store).checkout(21), VERSIONS[5])


def test_prune_keeps_what_the_last_versions_need(tmp_path: Path) -> None:
    store = tmp_path / "store"
    for version in range(6):
        publish(store, version, "--anchor-every", 2)
    (store / ".manifest.json.0123abcd.tmp").write_bytes(b"of a killed trainer")
    (store / ".gradwire-abcdef").write_bytes(b"of a killed tool")
    run("prune", store, "--keep", 1)
    assert names_in(store) == [
        "00000004.anchor",
        "00000004.delta",
        "00000005.delta",
        "manifest.json",
    ]
    assert checked_out(store, 5) == FILES[5]
    assert "holds 2, 4 to 5" in refused("checkout", store, 1, "-o", "-", code=1)
    (store / ".gradwire-abcdef").write_bytes(b"of a killed tool")
    assert gradwire.WeightPublisher(store).prune(1) == 1
    assert gradwire.WeightSubscriber(store).verify() == []


def test_the_shards_of_a_folder_are_one_version(tmp_path: Path) -> None:
    store, shards = tmp_path / "store", tmp_path / "shards"
    shards.mkdir()
    for i, name in enumerate(VERSIONS[0]):
        (shards / f"{i}.safetensors").write_bytes(model({name: VERSIONS[0][name]}))
    run("delta", "--chain", store, shards)
    publish(store, 1)
    assert gradwire.WeightSubscriber(store).verify() == []
    assert_same(gradwire.WeightSubscriber(store).checkout(0), VERSIONS[0])
    merged = checked_out(store, 0)
    assert b'"__metadata__":{"format":"pt"}' in merged
    (tmp_path / "merged.safetensors").write_bytes(merged)
    run("compress", tmp_path / "merged.safetensors", "-o", tmp_path / "x.gw")
    assert_same(gradwire.load(tmp_path / "x.gw"), VERSIONS[0])
    (shards / "again.safetensors").write_bytes(model({"bias": VERSIONS[0]["bias"]}))
    run("delta", "--chain", store, shards, warns="PATH:NAME")
    names = set(gradwire.WeightSubscriber(store).checkout())
    assert {"again.safetensors:bias", "embed"} <= names
    assert "bias" not in names
    assert "-o FOLDER/" in refused("checkout", store, "-o", "-", code=1)


def test_a_rewound_store_is_followed(tmp_path: Path) -> None:
    store = tmp_path / "store"
    for version in range(4):
        publish(store, version)
    subscriber, held = gradwire.WeightSubscriber(store), blank(VERSIONS[0])
    subscriber.update(held)
    said = publish(store, 6, "--version", 2, "--rewind")
    assert said.endswith("; --rewind removed 2 versions\n")
    assert checked_out(store) == checked_out(store, 2) == FILES[6]
    assert b"3 versions" in run("verify", store).stdout
    subscriber.update(held)
    assert_same(held, VERSIONS[6])


def test_a_rewind_counts_versions_and_not_their_numbers(tmp_path: Path) -> None:
    store = tmp_path / "store"
    for version in (10, 20, 30):
        assert "--rewind" not in publish(store, 0, "--version", version, "--anchor-every", 1)
    for version, removed in ((40, "0 versions"), (40, "1 version"), (15, "3 versions")):
        assert publish(store, 1, "--version", version, "--rewind").endswith(f" {removed}\n")


@pytest.mark.parametrize("number", [0, -1])
@pytest.mark.parametrize("command", ["prune s --keep", "delta --chain s x --anchor-every"])
def test_a_count_below_one_gets_a_short_error(command: str, number: int) -> None:
    said = run(*f"{command}={number}".split(), code=1).stderr.decode()
    assert f"must be at least 1, got {number}" in said
    assert len(said) < 200


def test_concurrent_writers_take_turns(tmp_path: Path) -> None:
    store, sources = tmp_path / "store", [tmp_path / f"{i}.safetensors" for i in range(6)]
    for source, content in zip(sources, FILES, strict=False):
        source.write_bytes(content)
    writers = [subprocess.Popen([TOOL, "delta", "-q", "--chain", store, s]) for s in sources]
    assert [writer.wait(120) for writer in writers] == [0] * 6
    assert {checked_out(store, version) for version in range(6)} == set(FILES[:6])


# --- what can go wrong ------------------------------------------------------------------------


@pytest.fixture
def store(tmp_path: Path) -> Path:
    """Versions 0 to 5; anchors 0, 3."""
    publish_all(tmp_path / "store", VERSIONS[:6], anchor_every=3)
    return tmp_path / "store"


def test_versions_must_ascend(store: Path) -> None:
    for version in (5, 0):
        error = refused("delta", "--chain", store, write(store, 6), "--version", version, code=1)
        assert f"version {version} is not above 5, the store's newest" in error
    assert "last there can be" in refused(
        "delta", "--chain", store, write(store, 6), "--version", 2**63, code=1
    )
    run("verify", store)


def write(store: Path, index: int) -> Path:
    source = store.with_name("next.safetensors")
    source.write_bytes(FILES[index])
    return source


def lose(path: Path) -> None:
    path.unlink()


def halve(path: Path) -> None:
    path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize(
    ("damage", "code", "message"),
    [(lose, 2, "No such file"), (halve, 3, "bytes are there"), (flip, 3, "not those that were")],
)
def test_a_lost_or_damaged_file_is_named_and_gone_round(
    store: Path, damage: Callable[[Path], None], code: int, message: str
) -> None:
    damage(store / "00000004.delta.gw")
    for version in (0, 3):
        assert checked_out(store, version)
    for version in (4, 5):
        error = refused("checkout", store, version, "-o", "-", code=code)
        assert "version 4: 00000004.delta.gw: " in error
        assert message in error
    done = subprocess.run([TOOL, "verify", store], capture_output=True, text=True, check=False)
    assert done.returncode == code
    assert [line.split(": ", 2)[2] for line in done.stderr.splitlines()[1:]] == [
        "version 4 cannot be restored",
        "version 5 cannot be restored",
    ]
    damage(store / "00000003.anchor.gw")
    assert checked_out(store, 3)  # by its delta
    publish(store, 6)  # an anchor, as the version before is lost
    assert (store / "00000006.anchor.gw").exists()
    assert checked_out(store, 6) == FILES[6]
    assert_same(gradwire.WeightSubscriber(store).checkout(), VERSIONS[6])


def test_a_manifest_that_is_lost_damaged_or_newer_is_told(store: Path) -> None:
    manifest = store / "manifest.json"
    text = manifest.read_text()
    cases = [
        (text[: len(text) // 2], 3, "damaged or written in part"),
        (text.replace('"version": 4', '"version": 5'), 3, "the hash that check names"),
        (text.replace('"format_version": 1', '"format_version": 9'), 4, "format_version is 9"),
        ("[]", 3, "damaged"),
        (json.dumps({"format": "other"}), 3, "format is"),
    ]
    for damaged, code, message in cases:
        manifest.write_text(damaged)
        for command in (
            ("checkout", store, "-o", "-"),
            ("verify", store),
            ("prune", store, "--keep", 1),
            ("delta", "--chain", store, write(store, 6)),
        ):
            assert message in refused(*command, code=code)
    manifest.unlink()
    assert "it was lost" in refused("verify", store, code=3)
    assert "it was lost" in refused("delta", "--chain", store, write(store, 6), code=3)
    assert "not a version store" in refused("checkout", store.parent, "-o", "-", code=1)


def test_a_full_disk_leaves_the_store_as_it_was(store: Path) -> None:
    before = names_in(store)
    done = subprocess.run(
        [TOOL, "delta", "--chain", store, write(store, 6), "--anchor-every", "1"],
        capture_output=True,
        check=False,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (5_000, 5_000)),
    )
    assert done.returncode == 2
    assert b"File too large" in done.stderr
    assert names_in(store) == before
    run("verify", store)


@pytest.mark.slow
def test_a_writer_killed_at_any_point_is_continued(tmp_path: Path) -> None:
    store = tmp_path / "store"
    source = tmp_path / "second.safetensors"
    source.write_bytes(FILES[1])
    found = []
    while True:
        publish_all(store, VERSIONS[:1])
        command = [TOOL, "delta", "--chain", store, source, "--anchor-every", 1]
        if not is_killed_at_change(command, store, len(found) + 1):
            break
        run("verify", store)
        found.append(gradwire.WeightSubscriber(store).newest())
        assert_same(gradwire.WeightSubscriber(store).checkout(), VERSIONS[found[-1]])
        publish(store, 2)
        assert checked_out(store) == FILES[2]
        run("prune", store, "--keep", 1)
        assert not [name for name in names_in(store) if name.startswith(".")]
        for path in store.iterdir():
            path.unlink()
    assert found == sorted(found)
    assert set(found) == {0, 1}
    assert len(found) >= 9  # three files are made, written and renamed
