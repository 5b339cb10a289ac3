"""A release's training runs resume under their unchanged specs, and reach the release's weights.

tests/python/test_libtorch.py resumes those of DataParallel, because it already builds the program.
"""

from functools import partial

import gradwire
import libtorch_program
import numpy as np
import pytest
from compatibility import training
from compatibility.releases import since, unpack

pytestmark = pytest.mark.slow
#: Such a spec is now refused, so its state resumes under the changelog's replacement.
UPGRADES = {"threshold": "threshold(bound=0.01)"}


@pytest.fixture(scope="module")
def averager(tmp_path_factory):
    return training.build_averager(tmp_path_factory.mktemp("averager"))


@training.each_recording(training.ATTACH)
def test_attach_resumes_with_the_settings_of_the_release(release, name, tmp_path):
    unpack(release, tmp_path, "training")
    folder = tmp_path / "attach" / name
    run = training.ATTACH[name]
    run = run._replace(spec=UPGRADES.get(run.spec, run.spec))
    training.check_resumes(training.train_attached, folder, run)


@pytest.mark.mpi
@libtorch_program.needs_mpi
@training.each_recording(training.AVERAGER)
def test_the_averager_resumes_with_the_settings_of_the_release(averager, release, name, tmp_path):
    unpack(release, tmp_path, "training")
    train, run = partial(training.train_averager, averager), training.AVERAGER[name]
    # Adam calls the C library's pow. After 0.17.0, the default order of sums has changed.
    is_exact = run.optimizer != "adam" and release != "0.17.0"
    training.check_resumes(train, tmp_path / "averager" / name, run, is_exact=is_exact)
    # The save has replaced all files of the release by one generation.
    left = {path.name.split(".")[0] for path in tmp_path.glob(f"averager/{name}/checkpoint/*")}
    assert len(left) == run.has_checkpoint


@since("0.19.0")
@pytest.mark.parametrize("name", ["named-auto", "named-dgc"])
def test_python_opens_the_weights_of_named_objects(release, name, tmp_path):
    unpack(release, tmp_path, "training")
    folder = tmp_path / "libtorch" / name
    loaded = gradwire.load(folder / "checkpoint")
    names = [f"{owner}.{kind}" for owner in ("generator", "critic") for kind in ("weight", "bias")]
    names += [f"extras.{kind}" for kind in ("adamw", "rmsprop", "adagrad", "opaque")]
    found = np.concatenate([np.ravel(loaded[name]) for name in names])
    assert found.tobytes() == training.weights(folder)[0, -found.size :].tobytes()
    assert np.array_equal(loaded["extras.head.tied"], loaded["extras.adamw"])
    assert loaded["extras.count"] == training.EARLY
