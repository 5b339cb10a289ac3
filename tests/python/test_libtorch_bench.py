"""bench.libtorch, the benchmark of whole training steps."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from skips import needs_program

from bench.libtorch import results
from testbed import ROOT

pytestmark = pytest.mark.mpi


def output_of(**hashes):
    """Contender i takes i + 1 times as long as the first, and ten times that in one step."""
    lines = [
        f"step {name} {batch} {factor * batch * (i + 1)} 0.5"
        for batch in (32, 128)
        for factor in (1, 10, 1)
        for i, name in enumerate(results.CONTENDERS)
    ]
    hashes = {"alone": [1, 2], results.DGC: [3, 3]} | hashes
    for name in results.CONTENDERS:
        lines += [f"weights {name} 4000000 {digest}" for digest in hashes.get(name, [4, 4])]
    return "\n".join(lines)


def test_speed_ups_are_of_medians_over_one_buffer():
    report = "\n".join(results.tables(results.parse(output_of(), "VGG16", "One node")))
    assert "| VGG16 | One node | 32 | 2.00 | 0.67 | 0.50 | 0.40 | 0.33 | 0.29 |" in report
    assert (
        "| VGG16 | One node | 128 | 128 | 256 | 384 | 512 | 640 | 768 | 896 | 3 | 900% |" in report
    )


@pytest.mark.parametrize(
    ("hashes", "message"),
    [
        ({"hhuff": [5, 5]}, "under hhuff are not plain MPI's"),
        ({"buckets": [4, 5]}, "differ under buckets"),
        ({results.DGC: [3, 5]}, "differ under dgc"),
        ({"none": []}, "not printed every contender's weights"),
    ],
)
def test_a_job_with_wrong_weights_is_refused(hashes, message):
    with pytest.raises(RuntimeError, match=message):
        results.parse(output_of(**hashes), "VGG16", "One node")


def test_the_heads_share_is_the_median_under_none_and_at_most_one():
    def report(*shares):
        lines = [output_of(), "head hhuff 0.1", *(f"head none {share}" for share in shares)]
        return "\n".join(results.tables(results.parse("\n".join(lines), "LSTM", "One node")))

    assert report(0, 0.5, 0.6).endswith("| One node | 0.50 |\n")
    assert report(1.2).endswith("| One node | 1.00 |\n")
    assert "head" not in report()


@pytest.fixture
def _links():
    pytest.importorskip("torch")
    needs_program("mpiexec")
    if not (ROOT / "build/release/libgradwire_mpi.a").exists():
        pytest.skip("needs MPI")
    if not Path("/usr/share/datasets/fashion-mnist").is_dir():
        pytest.skip("needs the data set Fashion-MNIST")
    if os.geteuid() or subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip("needs root and network namespaces")


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)  # The compiler takes a minute or two of CPU time.
@pytest.mark.usefixtures("_links")
def test_narrow_models_give_a_report_and_a_chart(tmp_path):
    command = [sys.executable, "-m", "bench.libtorch", "--width=8", "--steps=1"]
    command += [f"--output={tmp_path}/steps.md", "--links", "1gbit+10ms", "node"]
    subprocess.run(command, cwd=ROOT, check=True)
    shares = (tmp_path / "steps.md").read_text().partition("## Bytes sent")[2]
    rows = [line.strip("| ").split(" | ") for line in shares.splitlines() if "%" in line]
    assert [row[:3] for row in rows] == [
        ["VGG16", "1 Gbit/s, 10 ms", "32"],
        ["VGG16", "One node", "32"],
        ["GELU perceptron", "One node", "32"],
        ["GELU perceptron", "One node", "128"],
        ["LSTM", "One node", "32"],
    ]
    for row in rows:
        default, hhuff, dgc = (float(cell[:-1]) for cell in row[4:])
        assert dgc < 10 < hhuff < 90
        assert 99.9 < default < 100.1 if row[1] == "One node" else default < 90
    assert (tmp_path / "steps.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.exhaustive
@pytest.mark.timeout(1200)
@pytest.mark.usefixtures("_links")
@pytest.mark.parametrize(("flags", "title"), [([], "LSTM's head"), (["--memory"], "Peak memory")])
def test_a_build_is_compared_with_another(tmp_path, flags, title):
    command = [sys.executable, "-m", "bench.libtorch.compare", "build/release", "--width=8", *flags]
    command += ["--steps=1", "--jobs=1", "--models=lstm", "--links=1gbit"]
    subprocess.run([*command, f"--output={tmp_path}/two.md"], cwd=ROOT, check=True)
    report = (tmp_path / "two.md").read_text()
    assert title in report
    assert report.count("| LSTM |") == 2
