"""Record checkpoints of a release's examples/mpi_train, and the weights with which they end.

    cd tests && python -m compatibility.record_mpi_train PROGRAM compatibility/VERSION

It needs Open MPI. tests/python/test_mpi_train.py resumes the checkpoints. Record a release only if
it has changed their format: 0.16.0 is the last one without GradientAverager.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import gradwire
import numpy as np

#: Each job has its ranks, an expression of the shell for the node of a `rank`, and its arguments.
JOBS = {
    "one-node": (2, "0", ["--steps", "6", "hhuff", "dgc(warmup=4)", "topk"]),
    "two-nodes": (4, "rank / 2", ["--steps", "6", "dgc(warmup=4)"]),
}
#: It begins only after the checkpoint, which thus has mostly zeros and stays small.
DECAY = ["--weight-decay", "0.01"]


def write_images(folder: Path) -> None:
    """Write 100 images of each split, which are black apart from four pixels."""
    images = np.zeros((100, 784), np.uint8)
    images[:, :4] = np.arange(400).reshape(100, 4) ** 2 % 251
    for split in ("train", "t10k"):
        (folder / f"{split}-images-idx3-ubyte").write_bytes(bytes(16) + images.tobytes())
        (folder / f"{split}-labels-idx1-ubyte").write_bytes(bytes(8) + bytes(range(10)) * 10)


def moving_weights(checkpoint: Path) -> np.ndarray:
    """Return each run's weights of those four pixels, and those of the last layer."""
    runs = [gradwire.load(path)["weights"] for path in sorted(checkpoint.glob("*-rank0.gw"))]
    return np.array([np.concatenate([weights[:512], weights[-650:]]) for weights in runs])


def main(program: Path, output: Path) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_images(folder)
        for job, (ranks, node, arguments) in JOBS.items():
            label = f'rank=$OMPI_COMM_WORLD_RANK; GRADWIRE_NODE=$(({node})) exec "$0" "$@"'
            command = ["mpirun", "--allow-run-as-root", "--oversubscribe", "-n", str(ranks)]
            command += ["sh", "-c", label, program, "--data", folder, *arguments, "--checkpoint"]
            saved, resumed = folder / "recorded" / job, folder / job
            subprocess.run([*command, saved, "--stop-at", "3"], check=True)
            for dense in saved.glob("run0-*"):  # A lossless run's files have the same entries.
                dense.unlink()
            subprocess.run([*command, shutil.copytree(saved, resumed), *DECAY], check=True)
            np.save(saved.with_suffix(".npy"), moving_weights(resumed))
        shutil.make_archive(str(output / "mpi_train"), "xztar", folder / "recorded")


if __name__ == "__main__":
    main(*(Path(name).resolve() for name in sys.argv[1:]))
