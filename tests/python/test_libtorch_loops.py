"""Generated training loops take the same lossy steps in C++ and in Python.

A loop is a script of actions. tests/libtorch/run_loops.cc runs it through DataParallel,
and `Loop` through `attach`. Its gradients do not depend on the weights, or rounding could change
which elements a method selects, and the difference would grow.
"""

import copy
import itertools
import math
import random
from typing import NamedTuple

import gradwire.torch
import libtorch_program
import numpy as np
import pytest
import torch
import torch.distributed as dist
from ranks import run_ranks, successes

pytestmark = [pytest.mark.slow, pytest.mark.mpi, libtorch_program.needs_mpi]

SPECS = ["topk", "dgc", "dgc(warmup=0)", "powersgd"]
#: After a clipped spike the languages' norms differ in their last bits, so a near tie at the
#: threshold of `dgc` can send an element a step apart. These seeds have none with PyTorch 2.16.
LOOPS = list(enumerate(list(itertools.product(SPECS, ["sgd", "adamw"])) * 4, start=64))
BATCHES = 20
SIZE = 1 / 128
#: An ordinary mean has a norm of about 1 per pass, and a spike is a thousand times as large.
LIMIT = 20


class Batch(NamedTuple):
    actions: list
    is_applied: bool
    is_spike: bool


def generate(seed):
    draw = random.Random(seed)
    has_scale, scale, batches = draw.random() < 0.5, 1, []
    for number in range(BATCHES):
        actions = []
        if has_scale:
            scale = 2 ** draw.randint(0, 12) if draw.random() < 0.3 else scale
            actions.append(("announce", scale))
        is_spike = number > 3 and draw.random() < 0.15
        size = scale * SIZE * (1024 if is_spike else 1)
        for _ in range(draw.choice([0, 0, 0, 1, 2])):
            actions.append((draw.choice(["local", "backward"]), size, draw.randrange(2**20)))
        fate = draw.choices(["steps", "skips", "breaks"], [8, 1, 1])[0]
        last = "backward" if fate != "breaks" else "overflow" if has_scale else "fail"
        actions.append((last, size, draw.randrange(2**20)))
        if fate == "steps":
            actions += [("divide", scale), ("clip", LIMIT), ("step",)]
        elif draw.random() < 0.5:
            actions.append(("discard",))
        actions.append(("clear", draw.randrange(2)))
        if draw.random() < 0.1:
            actions.append(("resume",))
        batches.append(Batch(actions, fate == "steps", is_spike))
    return batches


def whole(seed):
    return [action for batch in generate(seed) for action in batch.actions]


def never_resuming(seed):
    return [action for action in whole(seed) if action != ("resume",)]


def with_other_unapplied_batches(seed):
    """It ends before the first clipped spike, which is cut to the size of all recent means."""
    batches = itertools.takewhile(lambda b: not (b.is_applied and b.is_spike), generate(seed))
    return [
        (word, *arguments[:1], *(own + (not batch.is_applied) for own in arguments[1:]))
        for batch in batches
        for word, *arguments in batch.actions
    ]


class Net(torch.nn.ModuleList):
    def forward(self, size, seed):
        torch.manual_seed(2 * seed + dist.get_rank())
        return sum((weight * torch.randn_like(weight)).sum() for weight in self.parameters()) * size


class Loop:
    """Each action of a script is a method."""

    def __init__(self, spec, kind):
        torch.manual_seed(0)
        self.spec, self.kind = spec, kind
        self.start(Net([torch.nn.Linear(96, 200), torch.nn.Linear(200, 64)]))
        self.weights = []
        self.record()

    def start(self, net):
        self.model = torch.nn.parallel.DistributedDataParallel(net)
        if self.kind == "adamw":
            self.optimizer = torch.optim.AdamW(net.parameters(), 0.003, betas=(0.9, 0.8))
        else:
            self.optimizer = torch.optim.SGD(net.parameters(), 0.1, 0.9, weight_decay=0.01)
        self.state = gradwire.torch.attach(self.model, self.spec, optimizer=self.optimizer)

    def record(self):
        vector = torch.nn.utils.parameters_to_vector(self.model.parameters())
        self.weights.append(vector.detach().numpy())

    def announce(self, scale):
        self.state.set_loss_scale(scale)

    def local(self, size, seed):
        with self.model.no_sync():
            self.backward(size, seed)

    def backward(self, size, seed):
        self.model(size, seed).backward()

    def overflow(self, size, seed):
        self.backward(math.inf if dist.get_rank() == 1 else size, seed)

    def fail(self, size, seed):
        with pytest.raises(RuntimeError, match=r"finite|NaN"):
            self.overflow(size, seed)
        self.state.reset()

    def divide(self, scale):
        for weight in self.model.parameters():
            weight.grad.div_(scale)

    def clip(self, limit):
        torch.nn.utils.clip_grad_norm_(self.model.parameters(), limit)

    def step(self):
        self.optimizer.step()
        self.record()

    def clear(self, to_none):
        self.optimizer.zero_grad(bool(to_none))

    def discard(self):
        self.optimizer.zero_grad()

    def resume(self):
        optimizer, state = copy.deepcopy(self.optimizer.state_dict()), self.state.state_dict()
        self.state.close()
        net = Net([torch.nn.Linear(96, 200), torch.nn.Linear(200, 64)])
        net.load_state_dict(self.model.module.state_dict())
        self.start(net)
        self.optimizer.load_state_dict(optimizer)
        self.state.load_state_dict(state)


def weights_of(run, actions):
    loop = Loop(*run)
    for word, *arguments in actions:
        getattr(loop, word)(*arguments)
    loop.state.close()
    return np.array(loop.weights)


def run_loops(rank, world, scripts):
    runs = [weights_of(run, script) for (_, run), script in zip(LOOPS, scripts, strict=True)]
    return runs if rank == 0 else None


def in_python(form):
    scripts = [form(seed) for seed, _ in LOOPS]
    return successes(run_ranks(run_loops, 2, scripts, limit_s=600))[0]


@pytest.fixture(scope="module")
def weights():
    return in_python(whole)


def test_the_loops_have_every_action():
    words = {word for seed, _ in LOOPS for word, *_ in whole(seed)}
    assert words == {name for name in vars(Loop) if name[0] != "_"} - {"start", "record"}


def test_cxx_takes_the_steps_of_python(weights, tmp_path):
    lines = [line for seed, run in LOOPS for line in [("loop", *run), *whole(seed)]]
    (tmp_path / "script").write_text("".join(" ".join(map(str, line)) + "\n" for line in lines))
    program = libtorch_program.build(tmp_path / "loops", names=["run_loops"])
    libtorch_program.launch([program, tmp_path / "script", tmp_path / "weights"], "00")
    with (tmp_path / "weights").open("rb") as file:
        for loop, all_weights in zip(LOOPS, weights, strict=True):
            first, expected = all_weights[0], all_weights[1:]
            found = np.fromfile(file, np.float32, expected.size).reshape(expected.shape)
            # Each step rounds a weight a few times by 2^-24 of its size, which is up to a hundred
            # times that of the first update.
            bounds = 1e-4 * np.linalg.norm(expected - first, axis=1)
            assert (np.linalg.norm(found - expected, axis=1) < bounds).all(), loop
        assert not file.read()


@pytest.mark.parametrize("form", [never_resuming, with_other_unapplied_batches])
def test_neither_resuming_nor_unapplied_gradients_change_a_bit(weights, form):
    for loop, expected, found in zip(LOOPS, weights, in_python(form), strict=True):
        assert np.array_equal(found, expected[: len(found)]), loop
