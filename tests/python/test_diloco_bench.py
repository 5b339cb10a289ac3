"""DiLoCo's benchmark counts the bytes of Gloo and of gradwire's own sockets."""

import re
import subprocess
import sys

import pytest

pytest.importorskip("torch")

from testbed import ROOT, datasets

WEIGHT_BYTES, STEPS = 4 * 134_912, 30


@pytest.mark.slow
@pytest.mark.skipif(not datasets.DICTIONARY.exists(), reason="needs dict-gcide")
@pytest.mark.exhaustive
def test_one_round_of_two_sites_sends_about_the_weights():
    command = [sys.executable, "-m", "bench.diloco.loss", "none lr=1", "lossless", "sparseloco"]
    options = ["--sites=2", "--seeds=0", f"--steps={STEPS}"]
    printed = subprocess.check_output(command + options, cwd=ROOT, text=True)
    plain, lossless, sparse = (
        int(sent) * STEPS / WEIGHT_BYTES for sent in re.findall(r"(\d+) bytes per step", printed)
    )
    assert plain == pytest.approx(1, abs=0.02)
    assert 0.3 < lossless < 1
    assert 0.001 < sparse < 0.1
