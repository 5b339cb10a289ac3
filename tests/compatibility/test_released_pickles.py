"""Objects that a release has pickled still load, although their modules have moved."""

import pickle
import subprocess
import sys

import gradwire
import pytest
from compatibility import releases
from ranks import run_ranks, successes

pytest.importorskip("torch", reason="the pickles hold models")


def check_objects(rank, world, release):
    import torch
    from compatibility.record_pickles import train

    found = pickle.loads((releases.FOLDER / release / "objects.pickle").read_bytes())
    assert isinstance(found["info"], gradwire.TensorInfo)
    assert found["info"].shape == (4096,)
    assert isinstance(found["report"], gradwire.LossyReport)
    assert found["rule"] == gradwire.torch.Rule("*.weight", spec="lossless")
    assert found["stats"].steps == 0
    if release != "0.1.0":
        model, expected = found["blocks"]
        assert model(torch.ones(8)).tolist() == pytest.approx(expected, abs=1e-6)
        saved, expected = found["optimizer"]
        model, optimizer = pickle.loads(saved)
        train(model, optimizer)
        torch.testing.assert_close(model.weight.detach(), torch.tensor(expected))


def check_fit(rank, world, release):
    fit, values = pickle.loads((releases.FOLDER / release / "objects.pickle").read_bytes())["fit"]
    assert fit == gradwire.GennormFit(*values)


@releases.since("0.1.0")
def test_pickled_objects_load_and_work(release):
    successes(run_ranks(check_objects, 1, release))


@releases.since("0.15.0")
def test_a_pickled_fit_keeps_its_values(release):
    successes(run_ranks(check_fit, 1, release))


@pytest.mark.slow
def test_a_pickle_loads_before_gradwire_has_been_imported():
    script = "import pickle; pickle.loads(b'cgradwire.torch._zero.shard\\nShard\\n.')"
    subprocess.run([sys.executable, "-c", script], check=True)
