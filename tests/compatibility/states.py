"""The contents of recorded files. Recordings depend on them: add functions, but change none."""

import collections

import gradwire
import ml_dtypes
import numpy as np
import torch
from compatibility.scenarios import noise


def level0():
    x = noise((40, 128), 1).numpy()
    x[::4] = 0
    return {"f32": x, "bf16": x.astype(ml_dtypes.bfloat16), "f16": x.astype(np.float16)}


def tied(version):
    weight = noise((16, 24), 2)
    weight[::3, version] += 0.125
    return {"embedding": weight, "bias": noise((16,), 3), "head": weight}


def rare_dtypes():
    data = (noise((256,), 4).numpy() * 2**14 % 16).astype(np.uint8)
    names = ["f8_e8m0", "f8_e4m3fnuz", "f8_e5m2fnuz", "c64", "f4x2"]
    return {name: data.copy().view(gradwire.dtypes.numpy_dtype(name)) for name in names}


def nested():
    return {
        "state": {0: collections.OrderedDict(exp_avg=noise((8,), 5), step=3)},
        "groups": [{"lr": 0.1, "betas": (0.9, 0.99), "fused": None, "amsgrad": False}],
        "other": ["text", b"bytes", {1, 2}, np.float32(0.5), torch.bfloat16, torch.device("cpu")],
    }


def small(version):
    weight = noise((64,), 6).numpy()
    weight[version] += 0.125
    return {"weight": weight}


def views(version):
    """Tensors that a file does not hold in row-major order, or not by themselves."""
    weight, fused = noise((16, 24), 7), noise((8, 24), 8)
    weight[::3, version] += 0.125
    return {
        "transposed": weight.T,
        "tied": weight,
        "conv": noise((8, 4, 3, 2), 9).half().contiguous(memory_format=torch.channels_last),
        "left": fused[:, :10],
        "right": fused[:, 10:],
        "empty": torch.zeros(0, 3),
    }


def fortran():
    x = np.asfortranarray(noise((6, 8, 10), 10).numpy())
    return {"little": x, "big": (x * 2).astype(">f4")}


def interleaved(version):
    """Column slices of a fused matrix, so that four entries alternate in a file."""
    fused = noise((8, 1024), 11)
    fused[::3, version::256] += 0.125
    return dict(zip("qkv", fused.chunk(4, dim=1), strict=False))


def overlapping(version):
    """Tensors that repeat elements, either of another tensor or of a storage that none fills."""
    table, series = noise((32, 48), 12), noise((512,), 13)
    table[::3, version] += 0.125
    return {
        "table": table,
        "rows": table[4:],
        "columns": table.T[1::2],
        "windows": series.unfold(0, 64, 8),
        "repeated": series[5:69].expand(32, 64),
        "zeros": torch.zeros(2**14),  # Without it, a store warns that it is larger than the file.
    }


def divided():
    """Autocast gradients that were divided by a number of ranks, by that number."""
    x = noise((64, 128), 14).bfloat16().float().numpy()
    sparse = x.copy()
    sparse[::4] = 0
    return {"3": x / np.float32(3), "5": sparse / np.float32(5), "24": x * np.float32(1 / 24)}


def repeated():
    """Tensors whose values repeat. The rows of "table" recur only after 1.5 MiB."""
    x = noise((64, 128), 15).numpy()
    table = np.tile(x[:1], (3072, 1))
    table[::48] = x
    return {
        "rows": np.tile(x[:4], (16, 1)).astype(ml_dtypes.bfloat16),
        "runs": x[:2].repeat(32, axis=1),
        "mask": np.triu(np.full((128, 128), -3.5, np.float16), 1),
        "mixed": np.concatenate([noise((512, 128), 16).numpy(), np.tile(x[:8], (128, 1))]),
        "table": np.tile(table, (3, 1)),
    }


def large_gradient():
    """A vector so long that its tables come from a sample. Its halves differ in scale."""
    half = np.tile(noise((4096,), 17).numpy(), 64)
    half[::128] *= 2.0**-20  # A sample is used only if it has rare symbols.
    return np.concatenate([half, half * 2.0**-24]).astype(ml_dtypes.bfloat16)


def flat_gradients():
    """Vectors of two blocks, whose scale changes often. A mask leaves zeros of both signs."""
    scales = 2.0 ** -(np.arange(17_000) // 250 % 13)
    x = (noise((17_000,), 18).numpy() * scales).astype(np.float32)
    vectors = {"dense": x, "masked": x * (noise((17_000,), 19).numpy() > 0)}
    dtypes = {"f32": np.float32, "bf16": ml_dtypes.bfloat16, "f16": np.float16}
    return {f"{a}-{b}": vectors[a].astype(dtypes[b]) for a in vectors for b in dtypes}


def fp8():
    x = noise((4096,), 20).numpy()
    return {"e4m3": x.astype(ml_dtypes.float8_e4m3fn), "e5m2": x.astype(ml_dtypes.float8_e5m2)}


def normalized():
    """A flat state_dict whose metadata has a module's version."""
    return torch.nn.Sequential(torch.nn.BatchNorm1d(4)).state_dict()


def update(step, state):
    """Return the frame of a federated client's update, and the client's next state."""
    data = noise((32, 48), step).numpy().view(np.uint8).ravel()
    return gradwire._core.compress_update(data, "f32", (32, 48), "topk", "weight", step, state)
