"""Each run of ``compare`` begins alike, and each rank keeps what its passes change."""

import collections
import copy
import threading
from functools import partial

import numpy as np
import pytest
import torch
from gradwire.torch import compare
from torch import nn
from torch.nn import functional
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

pytestmark = pytest.mark.usefixtures("one_thread")

STEPS, RANKS = 4, 3
X = torch.randn(STEPS * RANKS, 8, 6, generator=torch.Generator().manual_seed(0))
DATA = list(zip(X, X[..., :3].argmax(-1), strict=True))


def linear():
    return nn.Linear(6, 3)


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)


def loss(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1])


def run(specs="none", **options):
    given = {"make_model": linear, "make_optimizer": sgd, "loss": loss, "data": DATA}
    return compare(**given | {"specs": specs, "steps": STEPS, "ranks": RANKS} | options).rows


def curves(specs="none", **options):
    rows = run(specs, **options)
    assert [(row.status, row.warnings) for row in rows] == [("ok", [])] * len(rows)
    return [row.runs[0].losses for row in rows]


def test_weights_that_only_the_optimizer_holds_train_like_the_models():
    head, specs = nn.Linear(3, 3), ["none", "dgc(warmup=0)"]
    before = head.weight.tolist()
    inside = curves(specs, make_model=lambda: nn.Sequential(linear(), head))
    given = {
        "make_optimizer": lambda model: sgd(nn.Sequential(model, head)),
        "loss": lambda model, batch: loss(nn.Sequential(model, head), batch),
    }
    assert curves(specs, **given) == inside
    assert (head.weight.tolist(), head.weight.grad) == (before, None)
    assert "into the model" in run("sgc", **given)[1].status


class Batch:
    def __init__(self, x, y):
        self.fields, self.lock = collections.UserDict(x=x.numpy(), y=y), threading.Lock()


@pytest.mark.parametrize(
    ("pack", "unpack"),
    [
        (lambda x, y: (x, y), lambda batch: batch),
        (lambda x, y: {"x": x, "y": y}, lambda batch: (batch.pop("x"), batch.pop("y"))),
        (Batch, lambda batch: (torch.from_numpy(batch.fields["x"]), batch.fields.pop("y"))),
    ],
)
def test_the_loss_may_change_its_batch(pack, unpack):
    def halving(model, batch):
        x, y = unpack(batch)
        return loss(model, (x.div_(2), y))

    data = [pack(2 * x, y) for x, y in DATA]
    assert curves(loss=halving, data=data) == curves()


def test_a_batch_is_copied_without_the_tensor_that_it_is_a_slice_of():
    sizes = set()
    run(loss=lambda m, batch: sizes.add(batch[0].untyped_storage().nbytes()) or loss(m, batch))
    assert sizes == {X[0].nbytes}


class Sampler:
    def __init__(self):
        self.epoch, self.order, self.generator = 0, list(range(5)), np.random.default_rng(0)

    def __iter__(self):
        self.epoch += 1
        self.generator.shuffle(self.order)
        return (k + self.epoch for k in self.order)


def test_a_sampler_begins_anew_in_every_run():
    dense, none = curves(data=DataLoader(DATA, None, sampler=(sampler := Sampler())))
    assert (dense, sampler.epoch) == (none, 0)


def test_data_that_cannot_be_rewound_is_named_in_the_row():
    generator = np.random.default_rng(0)
    _, none = run(data=lambda: [DATA[k] for k in generator.permutation(len(DATA))])
    assert "other batches than dense" in none.warnings[0]


@pytest.mark.parametrize("is_kept", [False, True])
def test_schedulers_of_the_users_optimizer_begin_anew(is_kept):
    def schedule(optimizer):
        parts = [lr_scheduler.LinearLR(optimizer, 0.1), lr_scheduler.StepLR(optimizer, 1, 0.5)]
        return optimizer, lr_scheduler.ChainedScheduler(parts)

    optimizer = sgd(model := linear())
    fresh = curves(make_model=lambda: model, make_optimizer=lambda m: schedule(sgd(m)))
    kept = is_kept and schedule(optimizer)
    given = {"make_model": lambda: model, "make_optimizer": lambda _: kept or schedule(optimizer)}
    assert curves(**given) == fresh


def test_a_model_trains_in_training_mode_and_gets_its_own_mode_back():
    model, modes = nn.Sequential(linear(), nn.Dropout()), set()

    def watched(model, batch):
        modes.update(module.training for module in model.modules())
        return loss(model, batch)

    for part in (model[1], model):
        part.eval()
        run(["sgc"], make_model=lambda: model, loss=watched, metric=lambda _: 0)
        assert (modes, part.training) == ({True}, False)


class Changing(nn.Linear):
    def __init__(self, change):
        super().__init__(6, 3)
        self.change, self.count, self.seen = change, 0, collections.deque(maxlen=2)
        self.frozen = nn.Parameter(torch.zeros(6), requires_grad=False)
        self.plain, self.array = torch.tensor([0, torch.nan]), np.zeros(1)
        self.generator = torch.Generator().manual_seed(0)

    def forward(self, x):
        return super().forward(x + self.change(self, x))


def reassign(model, x):
    model.frozen.data = 0.5 * model.frozen.data + x.mean(0)
    return model.frozen


def grow(model, x):
    model.frozen = nn.Parameter(torch.cat([model.frozen, x[0]]), requires_grad=False)
    return model.frozen.mean()


def count(model, x):
    model.count += int(x.sum() > 0)
    return model.count


CHANGES = {
    "frozen in place": lambda m, x: m.frozen.data.lerp_(x.mean(0), 0.5),
    "frozen reassigned": reassign,
    "frozen replaced": grow,
    "trained alike": lambda m, _: m.weight.data.mul_(0.9).sum(),
    "trained apart": lambda m, x: m.weight.data[x[0, :3].argmax()].mul_(0.5).sum(),
    "view of a weight": lambda m, _: setattr(m, "row", m.weight.detach()[0]) or m.row.sum(),
    "number": count,
    "deque": lambda m, x: m.seen.append(x.mean()) or sum(m.seen),
    "tensor": lambda m, x: m.plain.add_(x.mean())[0],
    "array": lambda m, x: float(np.add(m.array, float(x.mean()), out=m.array)[0]),
    "generator": lambda m, _: torch.rand(6, generator=m.generator),
}


@pytest.mark.parametrize("name", CHANGES)
def test_each_rank_has_its_own_copy_of_what_a_pass_changes(name):
    def make_optimizer(model):
        def after_step(*_):
            model.steps = getattr(model, "steps", 0) + 1

        (optimizer := sgd(model)).register_step_post_hook(after_step)
        return optimizer

    def scaled(model, batch):
        return loss(model, batch) / (1 + getattr(model, "steps", 0))

    model, expected = Changing(CHANGES[name]), []
    copies = [copy.deepcopy(model) for _ in range(RANKS)]
    optimizers = list(map(make_optimizer, copies))
    for step in range(STEPS):
        mean = sum(map(scaled, copies, DATA[step * RANKS :])) / RANKS
        expected.append(mean.item())
        found = torch.autograd.grad(mean, [p for m in copies for p in (m.weight, m.bias)])
        for own, optimizer in zip(copies, optimizers, strict=True):
            own.weight.grad, own.bias.grad = sum(found[::2]), sum(found[1::2])
            optimizer.step()
    given = {"make_model": lambda: model, "make_optimizer": make_optimizer, "loss": scaled}
    dense, none = curves(metric=lambda model: model(X[0]).sum(), **given)
    assert dense == none == pytest.approx(expected, rel=1e-5)  # The sums have another order.


class Fields(dict):
    __getattr__ = dict.__getitem__


class FieldsWithoutDict(dict):
    __slots__ = ()
    __getattr__ = dict.__getitem__


class OwnAttributes(dict):
    def __init__(self, **items):
        super().__init__(**items)
        self.__dict__ = self


class UserFields(collections.UserDict):
    def __getattr__(self, name):
        return self.data[name]


class Wrapper:
    def __init__(self, **items):
        self.items = items

    def __getattr__(self, name):
        if name not in self.items:
            raise AttributeError(name)
        return self.items[name]


@pytest.mark.parametrize("kind", [Fields, FieldsWithoutDict, OwnAttributes, UserFields, Wrapper])
def test_a_batch_may_show_its_items_as_attributes(kind):
    def clearing(model, batch):
        found = loss(model, (batch.x.clone(), batch.y))
        batch.x.zero_()
        return found

    data = [kind(x=x, y=y) for x, y in DATA]
    assert curves(loss=clearing, data=data) == curves()


def test_a_batch_may_have_columns_of_one_element_or_none():
    labels = torch.zeros(1, 5, dtype=torch.int64)
    strided = [(x[:1], labels[:, 2], labels[:0, 2]) for x in X]
    assert curves(data=strided) == curves(data=[(x[:1], labels[0, :1]) for x in X])


@pytest.mark.slow
def test_an_exported_model_trains_although_it_has_no_modes():
    model = linear()
    exported = torch.export.export(copy.deepcopy(model), (X[0],)).module()
    with_metric = partial(curves, metric=lambda model: model(X[0]).sum())
    assert with_metric(make_model=lambda: exported) == with_metric(make_model=lambda: model)
