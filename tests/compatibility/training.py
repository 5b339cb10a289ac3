"""Whole training runs, whose checkpoints hold the model, the optimizer and gradwire's state.

Their specs rely on defaults. A checkpoint must resume under the unchanged spec, with the settings
that it was saved under. Recordings depend on these runs: add some, but change none.
"""

from functools import partial
from pathlib import Path
from typing import NamedTuple

import gradwire.torch
import libtorch_program
import numpy as np
import pytest
import torch
from compatibility.releases import RELEASES
from compatibility.scenarios import noise
from ranks import run_ranks, successes

#: The tuned defaults warm up for 300 steps, during which "lgc" also learns.
EARLY, LATE = 8, 304
RESUMED_STEPS = 8


class Run(NamedTuple):
    spec: str
    optimizer: str
    saved_at: int = EARLY
    nodes: str = "01"  #: In C++, a digit for the node of each rank.
    clip: float | None = None  #: In Python, the limit of the norm.
    has_checkpoint: bool = False  #: In C++, it calls `save_checkpoint` instead of `save`.
    is_named: bool = False  #: Several objects share such a checkpoint, which has a RankState too.
    resumed_nodes: str | None = None  #: Such a checkpoint may resume on other nodes.
    first: str = "0.17.0"  #: The releases from `first` to `last` have recorded it.
    last: str = RELEASES[-1]


checkpointed = partial(Run, has_checkpoint=True, first="0.18.0")
named = partial(Run, has_checkpoint=True, is_named=True, first="0.19.0")


ATTACH = {
    "dgc-sgd": Run("dgc", "sgd"),
    "dgc-sgd-late": Run("dgc", "sgd", LATE),
    # A mean gradient has a norm of about 13, and a velocity one of up to 35.
    "dgc-clipped": Run("dgc", "momentum", clip=16),
    "dgc-below-the-limit": Run("dgc", "momentum", LATE, clip=160),
    "tuned-dgc-sgd": Run("dgc(defaults=tuned)", "sgd"),
    "tuned-dgc-momentum": Run("dgc(defaults=tuned)", "momentum", LATE),
    "topk-keep-adam": Run("topk(keep=0.01)", "adam"),
    "powersgd-momentum": Run("powersgd(matrix_rank=2)", "momentum"),
    "threshold-momentum": Run("threshold", "momentum", last="0.17.0"),
    # This one takes 2 MB, and record_checkpoints.py has smaller states of the same kind.
    "nonlinear-lgc-momentum": Run("lgc(decoder=nonlinear)", "momentum", LATE, last="0.17.0"),
}
AVERAGER = {
    "dgc-momentum": Run("dgc", "momentum"),
    "dgc-momentum-late": Run("dgc", "momentum", LATE),
    "dgc-momentum-by-node": Run("dgc", "momentum", nodes="0011"),
    "dgc-sgd": Run("dgc", "sgd", nodes="00"),
    "dgc-keep-momentum": Run("dgc(keep=0.01)", "momentum"),
    "topk-keep-adam": Run("topk(keep=0.01)", "adam"),
    "powersgd-momentum": Run("powersgd", "momentum"),
    "lossless-momentum": Run("lossless", "momentum"),
    "rule-momentum": Run("dgc\ntopk(keep=0.01)\tsecond.weight", "momentum"),
    "checkpoint-hhuff": checkpointed("hhuff", "momentum", nodes="012"),
    "checkpoint-lossless-by-node": checkpointed("lossless", "momentum", nodes="0101"),
    "checkpoint-dgc-late": checkpointed("dgc", "momentum", LATE),
    "checkpoint-dgc-by-node": checkpointed("dgc", "momentum", nodes="0011"),
    "checkpoint-powersgd-one-node": checkpointed("powersgd", "momentum", nodes="00"),
    "checkpoint-topk-moved": checkpointed("topk", "adam", nodes="0011", resumed_nodes="012"),
    "named-auto": named("auto", "momentum"),
    "named-dgc-by-node": named("dgc", "momentum", nodes="0011"),
    "named-topk-moved": named("topk", "momentum", resumed_nodes="012"),
}
LIBTORCH = {
    "dgc-momentum": Run("dgc", "momentum"),
    "checkpoint-hhuff": checkpointed("hhuff", "momentum", nodes="00"),
    "checkpoint-dgc": checkpointed("dgc", "momentum"),
    "checkpoint-powersgd-by-node": checkpointed("powersgd", "momentum", nodes="0011"),
    # These have schedulers, random generators, and an optimizer of every kind.
    "named-auto": named("auto", "all"),
    "named-dgc": named("dgc", "all"),
    "named-powersgd-moved": named("powersgd", "all", nodes="0011", resumed_nodes="012"),
}

OPTIMIZERS = {
    "sgd": partial(torch.optim.SGD, lr=0.1),
    "momentum": partial(torch.optim.SGD, lr=0.1, momentum=0.9, weight_decay=0.01),
    "adam": partial(torch.optim.AdamW, lr=0.05),
}


def is_recorded(run, release):
    return RELEASES.index(run.first) <= RELEASES.index(release) <= RELEASES.index(run.last)


def each_recording(runs):
    """Mark a test as one for each release and each name of these runs that it has recorded."""
    cases = [(at, name) for at in RELEASES for name, run in runs.items() if is_recorded(run, at)]
    return pytest.mark.parametrize(("release", "name"), cases)


class Model(torch.nn.Module):
    """Its matrix is large enough for every default. Its gradients do not depend on its weights."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(noise((64, 64), 100))
        self.bias = torch.nn.Parameter(noise((64,), 101))

    def forward(self, rank, step):
        return sum((p * noise(p.shape, 10 * step + rank)).sum() for p in self.parameters())


# Each function below takes the steps from `first` to `end`. It loads the checkpoint in `folder`
# unless `first` is 0, and replaces it at the end.


def train_attached(folder, run, first, end):
    successes(run_ranks(_train_attached, 2, folder, run, first, end))


def _train_attached(rank, world, folder, run, first, end):
    model = torch.nn.parallel.DistributedDataParallel(Model())
    optimizer = OPTIMIZERS[run.optimizer](model.parameters())
    state = gradwire.torch.attach(model, run.spec, optimizer=optimizer)
    parts, path = {"model": model, "optimizer": optimizer, "hook": state}, folder / f"rank-{rank}"
    if first:
        for name, saved in torch.load(path.with_suffix(".pt"), weights_only=True).items():
            parts[name].load_state_dict(saved)
    for step in range(first, end):
        optimizer.zero_grad()
        model(rank, step).backward()
        if run.clip:
            torch.nn.utils.clip_grad_norm_(model.parameters(), run.clip)
        optimizer.step()
    torch.save({name: part.state_dict() for name, part in parts.items()}, path.with_suffix(".pt"))
    flat = torch.nn.utils.parameters_to_vector(model.parameters())
    flat.detach().numpy().tofile(path.with_suffix(".weights"))
    state.close()


def build_averager(folder):
    source = Path(__file__).with_name("averager_run.cc")
    return libtorch_program.build_without_libtorch(source, folder / "averager_run")


def _nodes_at(run, step):
    return run.resumed_nodes if step and run.resumed_nodes else run.nodes


def train_averager(program, folder, run, first, end):
    form = "named" if run.is_named else "checkpoint" if run.has_checkpoint else "states"
    command = [program, folder, run.spec, run.optimizer, first, end, form]
    libtorch_program.launch(command, _nodes_at(run, first))


def train_libtorch(program, folder, run, first, end):
    variables = {"SPEC": run.spec, "FIRST_STEP": first, "END_STEP": end}
    variables |= {"CHECKPOINT": folder / "checkpoint"} if run.has_checkpoint else {"RUN": folder}
    variables = {f"TEST_{name}": str(value) for name, value in variables.items()}
    test = "Resumed.TrainsUntilAStepAndSaves" if run.has_checkpoint else "*ContinuesARecordedRun"
    test = "Recorded.NamedObjects*" if run.is_named else test
    libtorch_program.run_tests([program], _nodes_at(run, first), test, **variables)


def weights(folder):
    """Return a row for each rank, or for each model of a checkpoint folder."""
    return np.array([np.fromfile(path, np.float32) for path in sorted(folder.glob("*.weights"))])


def check_resumes(train, folder, run, *, is_exact=False):
    """Resume a recorded checkpoint, and compare the weights with those that the release got."""
    before, expected = weights(folder), np.load(folder / "resumed.npy")
    train(folder, run, run.saved_at, run.saved_at + RESUMED_STEPS)
    # Eight steps round each weight by up to 2^-24 of its size, a few times each, and the weights
    # are up to about ten times as large as their update. Lost state costs over 1e-2 of the update.
    assert np.linalg.norm(weights(folder) - expected) < 1e-4 * np.linalg.norm(expected - before)
    assert not is_exact or weights(folder).tobytes() == expected.tobytes()
