"""Leading zeros never change a number."""

import re
from pathlib import Path

import numpy as np
import pytest
from cli_testing import SAMPLES, run


@pytest.mark.parametrize("step", ["1000", "0001000", "+01000", " 01000", "0x3e8", "0X03E8"])
def test_rewinding_to_a_padded_step_keeps_the_earlier_versions(tmp_path: Path, step: str) -> None:
    store, path, back = tmp_path / "store", tmp_path / "007.npy", tmp_path / "back.npy"
    for version in ("000", "0600", "0900", "1000"):
        np.save(path, np.full(4, int(version)))
        run("delta", "--chain", store, path, f"--version={version}")
    run("delta", "--chain", store, path, "--rewind", "--version", step)
    for version in ("0", "600", "900", "0001000"):
        run("checkout", "-f", store, version, "-o", back)
        assert np.load(back)[0] == int(version)


def test_pruning_keeps_a_padded_number_of_versions(tmp_path: Path) -> None:
    store, path = tmp_path / "store", tmp_path / "w.npy"
    np.save(path, np.zeros(4))
    for version in range(1, 12):
        run("delta", "--chain", store, path, "--version", version, "--anchor-every=01")
    run("prune", store, "--keep", "010")
    run("checkout", store, 2, "-c")
    run("checkout", store, 1, "-c", code=1)


@pytest.mark.parametrize("words", ["compress --level", "verify -T", "bench --runs"])
def test_a_range_applies_to_the_decimal_number(words: str) -> None:
    assert re.search(rb"\b10001\b", run(*words.split(), "010001", "-", code=1).stderr)


def test_a_process_id_is_decimal() -> None:
    assert b"process 70000000:" in run("status", "070000000", code=2).stderr


@pytest.mark.parametrize(
    "flag", ["-T#8", "--method=qsgd(levels=#10)", "--budget=#40%", "--budget=#100M"]
)
def test_padding_does_not_change_the_output(flag: str) -> None:
    padded, plain = (run("-qc", SAMPLES[0], flag.replace("#", pad)).stdout for pad in ("00", ""))
    assert padded == plain


def test_a_name_keeps_its_zeros(tmp_path: Path) -> None:
    np.savez(tmp_path / "a.npz", **{"007": np.uint8([1]), "7": np.uint8([2])})
    run("compress", tmp_path / "a.npz")
    assert run("decompress", tmp_path / "a.npz.gw", "--tensor", "007", "-c").stdout == b"\1"
