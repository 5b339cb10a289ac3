"""The collectives in a step of each kind of job, and the share of their bytes that remains."""

from __future__ import annotations

import torch
from torch import Tensor

from gradwire import _core, compress
from gradwire.doctor.job import DTYPES, Job, torch_dtype
from gradwire.doctor.nccl.collectives import FROZEN, NEW, UPDATED, dtype_of
from gradwire.doctor.nccl.samples import Samples, accumulated_passes

Case = tuple[str, str]
_SHARDED = [("all-gather", UPDATED), ("all-gather", FROZEN), ("reduce-scatter", NEW)]
#: DeepSpeed sums all gradients on all ranks, although each rank updates only its part.
_SHARDED_OPTIMIZER = [("all-reduce", NEW), ("all-gather", UPDATED)]
#: Each of these collectives carries the whole model. The second all-gather of a sharded step
#: repeats the first, so its weights count as frozen.
COLLECTIVES: dict[str, list[Case]] = {
    "ddp": [("all-reduce", NEW)],
    "fsdp": _SHARDED,
    "fsdp_no_sync": _SHARDED,
    "lora": [("all-gather", FROZEN)] * 2,
    "broadcast": [("broadcast", UPDATED)],
    "zero1": _SHARDED_OPTIMIZER,
    "zero2": _SHARDED_OPTIMIZER,
    "zero3": _SHARDED,
    "megatron": [("reduce-scatter", NEW), ("all-gather", UPDATED)],
}
#: These kinds gather their weights layer by layer, in every pass.
SHARDED_KINDS = ("fsdp", "fsdp_no_sync", "lora", "zero3")
#: Each further micro-batch repeats these.
_REPEATED: dict[str, list[Case]] = {
    **{kind: [("all-gather", FROZEN), *_SHARDED[1:]] for kind in ("fsdp", "zero3")},
    **dict.fromkeys(("fsdp_no_sync", "lora"), COLLECTIVES["lora"]),
    "zero2": [("all-reduce", NEW)],
}
_SAMPLE_ELEMENTS = 2**16
#: A sum of more gradients than this has hardly any further significant bits.
_MOST_TERMS = 1024


def share_of_bytes(job: Job, kind: str, ranks: int, kept: float = 1) -> float:
    """Predict a step's bytes over NCCL's, if the history holds the share ``kept`` of the weights.

    This runs the plugin's fast coders on samples, and assumes that the cores keep up with the link.
    """
    samples = Samples(_SAMPLE_ELEMENTS, seed=0)
    partial, total = _shares_of_sums(samples, job.dtype, ranks, accumulated_passes(job, kind))
    changed, whole = _shares_of_weights(samples, dtype_of(job, "all-gather"), job.learning_rate)
    plain = coded = 0.0
    for operation, data in COLLECTIVES[kind] + _REPEATED.get(kind, []) * (job.micro_batches - 1):
        if data == NEW:
            shares = [partial, total] if operation == "all-reduce" else [partial]
        else:
            shares = [kept * (changed if data == UPDATED else 0) + (1 - kept) * whole]
        size = DTYPES[dtype_of(job, operation)]
        plain += size * len(shares)
        coded += size * sum(shares)
    return coded / plain


def _shares_of_sums(samples: Samples, dtype: str, ranks: int, passes: int) -> tuple[float, float]:
    """Return the share of a ring's partial sums, which have all lengths, and that of the total."""
    total = torch.zeros(_SAMPLE_ELEMENTS, dtype=torch_dtype(dtype))
    shares = []
    for _ in range(min(ranks, _MOST_TERMS // passes + 1)):
        total += samples.gradient(dtype, ranks, passes)
        shares.append(_compressed_share(total))
    return (sum(shares[:-1]) + shares[-1] * (ranks - len(shares))) / (ranks - 1), shares[-1]


def _shares_of_weights(samples: Samples, dtype: str, learning_rate: float) -> tuple[float, float]:
    """Return the share that remains with the history, and without it."""
    weights = samples.weights(dtype, learning_rate)
    before, after = next(weights), next(weights)
    size = _core.coded_size_of_deltas(*(each.view(torch.uint8).numpy() for each in (before, after)))
    whole = _compressed_share(after)
    return min(size / after.nbytes, whole), whole


def _compressed_share(values: Tensor) -> float:
    is_wide = values.dtype == torch.float32
    size = _core.coded_size_of_sums(values.view(torch.uint8).numpy()) if is_wide else 0
    return float((size or len(compress(values, level=0))) / values.nbytes)
