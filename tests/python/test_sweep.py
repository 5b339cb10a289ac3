"""bench.sweep ranks its rows, finds the cliffs between sizes, and runs every section."""

import json
import os
import subprocess
import sys

import gradwire
import numpy as np
import pytest
from skips import needs_program

from bench.sweep.rows import Row, cliffs, summary, worst
from testbed import ROOT

pytest.importorskip("zstandard")
pytest.importorskip("safetensors")


def row(size, cost, feature="a", **changes):
    return Row(feature, "f32", "C++", size, cost, "zstd", 1.0)._replace(**changes)


def test_each_feature_is_ranked_by_its_highest_ratio():
    rows = [row(1, 2), row(2, 90, baseline_cost=30), row(1, 5, "b"), row(1, 1, interface="C")]
    assert worst(rows) == [rows[2], rows[1], rows[3]]


def test_fixed_costs_and_linear_growth_are_no_cliffs():
    assert cliffs([row(size, 50 + size) for size in (1, 2, 4, 1000, 64_000)]) == []


def test_cliffs_are_found_in_both_directions_between_neighbors():
    rows = [row(16, 8), row(4, 12), row(64, 128), row(8, 24)]
    found = [(cliff.smaller.size, cliff.larger.size, cliff.factor) for cliff in cliffs(rows)]
    assert found == [(16, 64, 4), (8, 16, 3)]


@pytest.mark.parametrize("field", ["feature", "data", "interface", "baseline", "unit"])
def test_rows_that_differ_in_more_than_size_are_no_neighbors(field):
    assert cliffs([row(1, 1), row(2, 100)._replace(**{field: "other"})]) == []


def test_the_summary_cuts_the_ranking_but_has_every_watched_row_and_cliff():
    rows = [row(999_900, 9, "slow"), row(1000, 2e-6, "over", limit=1e-6), row(1000, 1, limit=2)]
    rows += [row(1000, 3e-3, "steep"), row(2000, 1e-3, "steep")]
    ranking, watched, steps = "\n".join(summary(rows, 1)).split("## ")[1:]
    assert ranking.count("| C++ |") == 1
    assert "| slow | f32 | C++ | 1 MB | 9 s | zstd | 9.00 |" in ranking
    assert ["exceeded" in line for line in watched.strip().splitlines()[3:]] == [True, False]
    assert "| 3 ms for 1 kB | 1 ms for 2 kB | the smaller takes longer | 3.0 |" in steps


def test_the_seed_decides_shapes_and_values():
    from bench.sweep.inputs import Inputs

    first, again, other = (Inputs([seed]).gradient(100_000) for seed in (1, 1, 2))
    assert np.array_equal(first, again)
    assert first.shape != other.shape


def test_the_baseline_of_the_fit_finds_the_same_shape():
    from bench.sweep.watched import numpy_gennorm

    x = np.random.default_rng(0).laplace(0, 1, 4096).astype(np.float32)
    # The library's bins span less than 1% of a value.
    assert numpy_gennorm(x) == pytest.approx(gradwire.fit_gennorm(x).beta, rel=1e-3)


@pytest.mark.slow
def test_a_small_sweep_has_every_interface(tmp_path):
    needs_program("zstd")
    if not (ROOT / "build/release/libgradwire.a").exists():
        pytest.skip("needs the release build")
    sections = "lossless irregular interfaces lossy steps deltas files folders watched"
    command = [sys.executable, "-m", "bench.sweep", "--largest=16", f"--output={tmp_path}"]
    command += ["--specs=^(hhuff|dgc|delta)$", "--only", *sections.split()]
    variables = os.environ | {"BENCH_DRAFT": "1"}
    printed = subprocess.check_output(command, cwd=ROOT, env=variables, text=True)
    assert printed == (tmp_path / "sweep.md").read_text()
    rows = [Row(**fields) for fields in json.loads((tmp_path / "sweep.json").read_text())["rows"]]
    assert {row.interface for row in rows} == {"C++", "C++ functions", "C", "Python", "command"}
    assert all(row.ratio > 0 for row in rows)
    assert not any("dhuff` encode" in row.feature for row in rows)
    assert [row.ratio <= 1 for row in rows if row.unit == "B"] == [True]
