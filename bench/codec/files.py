"""The command line tool's size fraction by file format, and how its memory and time grow.

python -m bench.codec.files formats MODEL.safetensors
python -m bench.codec.files memory GIGABYTES    (Linux; needs four times that in TMPDIR)
python -m bench.codec.files growth COUNT        (Linux)
"""

import argparse
import json
import os
import resource
import shutil
import subprocess
import tempfile
from pathlib import Path

import numpy as np

from bench.codec.memory import peak_bytes
from bench.common.command import GRADWIRE, round_trip


def formats(model: Path, folder: Path) -> None:
    """Print the size fraction of the model, and of its largest tensor, in each format."""
    import torch
    from safetensors.torch import load_file, save_file
    from torch.distributed.checkpoint.state_dict_saver import save

    state = {name: tensor.clone() for name, tensor in load_file(model).items()}
    save_file(state, folder / "model.safetensors")
    torch.save(state, folder / "model.pt")
    torch.save(state, folder / "model-legacy.bin", _use_new_zipfile_serialization=False)
    save(state, checkpoint_id=folder)
    np.savez(folder / "model.npz", *(tensor.numpy() for tensor in state.values()))
    largest = max(state.values(), key=torch.numel)
    save_file({"w": largest}, folder / "tensor.safetensors")
    array = largest.numpy()
    np.save(folder / "tensor-fortran.npy", np.asfortranarray(array))
    np.save(folder / "tensor-big-endian.npy", array.astype(array.dtype.newbyteorder(">")))
    np.savez_compressed(deflated := folder / "tensor-deflated.npz", array)
    for path in sorted(folder.glob("[!.]*")):
        original = array.nbytes if path == deflated else path.stat().st_size
        print(f"{path.name:24}{round_trip(path) / original:.4f}")
    print(f"{'deflate alone':24}{deflated.stat().st_size / array.nbytes:.4f}")


def write_model(path: Path, count: int, step: int) -> None:
    """Write `count` f32 tensors of 64 MiB; a step changes 1% of their rows."""
    tensor = np.random.default_rng(0).standard_normal((4096, 4096), np.float32)
    tensor[::100] *= 1 + step / 1000
    size = tensor.nbytes
    entry = {"dtype": "F32", "shape": tensor.shape}
    entries = {i: {**entry, "data_offsets": [i * size, (i + 1) * size]} for i in range(count)}
    header = json.dumps(entries).encode()
    with path.open("wb") as file:
        file.write(len(header).to_bytes(8, "little") + header)
        file.writelines([tensor.data] * count)


def memory(gigabytes: float, folder: Path) -> None:
    """Print each command's peak resident memory, which includes mapped files."""

    def measure(*commands: str) -> None:
        for command in commands:
            print(f"{command:40}{peak_bytes(*command.split()) / 2**20:.0f} MiB", flush=True)
        shutil.rmtree(folder / "out")

    os.chdir(folder)
    for step, name in enumerate(("old", "new")):
        write_model(folder / name, int(gigabytes * 1e9) // 2**26 + 1, step)
    measure("compress old -o out/", "decompress out/old.gw -o out/")
    measure("delta old new -o out/", "apply old out/new.gw -o out/")
    measure("delta --chain out old", "delta --chain out new", "checkout out -o back")


def growth(count: int, folder: Path) -> None:
    """Print the cost of many small tensors in one file, and of as many small files."""
    from safetensors.numpy import save_file

    os.chdir(folder)
    arrays = np.random.default_rng(0).normal(0, 0.02, (count, 32, 32)).astype(np.float32)
    save_file({f"expert{i}": array for i, array in enumerate(arrays)}, "many.safetensors")
    peak = peak_bytes("compress", "many.safetensors", "--max-error", "0.02")
    print(f"compress --max-error 0.02, {count} tensors: {peak / 2**20:.0f} MiB")
    for name in ("old", "new"):
        Path(name).mkdir()
        arrays[:, 0] *= 1.01
        for i, array in enumerate(arrays):
            np.save(f"{name}/{i}.npy", array)
    peak_bytes("delta", "-q", "old", "new", "-o", "deltas")
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run([GRADWIRE, "apply", "-q", "old", "deltas", "-o", "out"], check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    user, system = after.ru_utime - before.ru_utime, after.ru_stime - before.ru_stime
    print(f"apply, {count} files: {user:.2f} s user and {system:.2f} s system CPU time")


def main() -> None:
    """Run the measurement that the command line names."""
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("what", choices=["formats", "memory", "growth"])
    parser.add_argument("input")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        if arguments.what == "formats":
            formats(Path(arguments.input), Path(folder))
        elif arguments.what == "growth":
            growth(int(arguments.input), Path(folder))
        else:
            memory(float(arguments.input), Path(folder))


if __name__ == "__main__":
    main()
