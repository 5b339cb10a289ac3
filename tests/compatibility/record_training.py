"""Record the checkpoints of training.py, and the weights that the release gets by resuming them.

    cd tests && PYTHONPATH=.. GRADWIRE_BUILD_DIR=RELEASE/build/release \\
        RELEASE/.venv/bin/python -m compatibility.record_training RELEASE compatibility/VERSION

It needs Open MPI, and VERSION in releases.py. It compiles against this checkout's headers, which
must still be the release's.
"""

import shutil
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import gradwire
import libtorch_program
import numpy as np
from compatibility import training

LIBTORCH_UNITS = ("data_parallel_test", "programs_test", "checkpoint_test")


def write_run(train: Callable[..., None], folder: Path, run: training.Run) -> None:
    folder.mkdir(parents=True)
    train(folder, run, 0, run.saved_at)
    with tempfile.TemporaryDirectory() as name:
        resumed = shutil.copytree(folder, Path(name, "resumed"))
        train(resumed, run, run.saved_at, run.saved_at + training.RESUMED_STEPS)
        np.save(folder / "resumed.npy", training.weights(resumed))


def main(release: Path, output: Path) -> None:
    for path in (Path(gradwire.__file__), libtorch_program.BUILD):
        if not path.resolve().is_relative_to(release):
            sys.exit(f"{path} is not part of {release}; use its Python and set GRADWIRE_BUILD_DIR")
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        averager, libtorch = (
            training.build_averager(folder),
            libtorch_program.build(folder / "tests", names=LIBTORCH_UNITS),
        )
        for kind, runs, train in [
            ("attach", training.ATTACH, training.train_attached),
            ("averager", training.AVERAGER, partial(training.train_averager, averager)),
            ("libtorch", training.LIBTORCH, partial(training.train_libtorch, libtorch)),
        ]:
            for name, run in runs.items():
                if training.is_recorded(run, output.name):
                    write_run(train, folder / "recorded" / kind / name, run)
        shutil.make_archive(str(output / "training"), "xztar", folder / "recorded")


if __name__ == "__main__":
    main(*(Path(name).resolve() for name in sys.argv[1:]))
