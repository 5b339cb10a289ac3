"""``compare`` predicts a real job, reports what its columns say, and leaves no trace."""

import copy
import json
import random
import subprocess
import sys
import types

import gradwire.torch
import numpy as np
import pytest
import torch
from gradwire import ArgumentError, _core
from gradwire.torch import compare
from gradwire.torch._compare import runs
from ranks import run_ranks, successes
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

pytestmark = pytest.mark.usefixtures("one_thread")

STEPS, SEED = 12, 0
LGC = "lgc(warmup=2,learn=3)"


class Net(nn.Module):
    """Its gradients come in another order than its parameters. From a width of 512, DDP splits."""

    def __init__(self, width=64):
        super().__init__()
        self.head = nn.Linear(width, 4)
        self.body = nn.Sequential(
            *(nn.Conv2d(2, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Dropout(0.3)),
            *(nn.Linear(128, width), nn.Tanh(), nn.Linear(width, width), nn.BatchNorm1d(width)),
        ).to(memory_format=torch.channels_last)
        self.register_buffer("level", torch.zeros(()))

    def forward(self, x):
        self.level = 0.5 * self.level + x.detach().mean()  # This buffer affects the gradient.
        return self.head(self.body(x - self.level))


class Branching(Net):
    """No rank uses one layer, and the ranks toss a coin for another."""

    def __init__(self):
        super().__init__(512)
        self.never, self.sometimes = nn.Linear(64, 80), nn.Linear(72, 72)

    def forward(self, x):
        return super().forward(
            self.sometimes(x.flatten(1)).view_as(x) if random.random() < 0.4 else x
        )


class Drifting(nn.Module):
    """Its passes change a frozen weight and some attributes, on each rank in another way."""

    def __init__(self):
        super().__init__()
        self.net, self.calls, self.means = Net(), 0, []
        self.key = nn.Parameter(torch.zeros(2, 6, 6), requires_grad=False)
        self.bank = types.SimpleNamespace(sum=torch.zeros(()), noise=np.random.default_rng(0))

    def forward(self, x):
        self.calls += 1
        self.key.data.lerp_(x.mean(0), 0.5)
        self.bank.sum += x.mean()
        if x.sum() > 0:
            self.means = []
        self.means.append(float(x.mean()))
        self.net.head.weight.data.mul_(0.99)  # This is trained, and alike on all ranks.
        shift = self.bank.sum + sum(self.means) + self.bank.noise.random() / self.calls
        return self.net(x - self.key + shift)


def batches(count=4 * STEPS):
    x = torch.randn(count, 8, 2, 6, 6, generator=torch.Generator().manual_seed(0))
    return [(own, own[:, 0, 0, :4].argmax(1), 1.0) for own in x]


def loss(model, batch):
    return functional.cross_entropy(model(batch[0]), batch[1]) * batch[2]


def sgd(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.02, momentum=0.9, weight_decay=0.01)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)


def adam(model):
    return (torch.optim.AdamW(model.parameters(), 1e-3),)


def bits(model):
    return {name: value.numpy().tobytes() for name, value in model.state_dict().items()}


def real_job(rank, world, make_model, make_optimizer, data, spec):
    torch.manual_seed(SEED)
    module = make_model()
    model = nn.parallel.DistributedDataParallel(
        module, find_unused_parameters=isinstance(module, Branching)
    )
    steppers, state = make_optimizer(module), None
    if spec != "dense":
        state = gradwire.torch.attach(model, spec, optimizer=steppers[0], nodes=range(world))
    torch.manual_seed(SEED + 1000 * (rank + 1))
    random.seed(SEED + 1000 * (rank + 1))
    for batch in data[rank::world][:STEPS]:
        model.zero_grad()
        loss(model, batch).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 2.0)
        for each in steppers:
            each.step()
    sent = torch.tensor(state.stats().sent_bytes if state else 0)
    torch.distributed.all_reduce(sent)
    if state:
        state.close()
    return bits(module), int(sent) / world


def check_prediction(rank, world, case):
    make_model, make_optimizer, specs = CASES[case]
    data = batches()
    data[9 * world + 1] = (*data[9 * world + 1][:2], 1000.0)  # One rank has a spike.
    specs, found = ["dense", *specs], []
    real = [real_job(rank, world, make_model, make_optimizer, data, spec) for spec in specs]
    if rank:
        return
    options = {"steps": STEPS, "ranks": world, "seeds": [SEED], "max_norm": 2.0}
    metric = lambda model: found.append(bits(model)) or 0  # noqa: E731
    table = compare(make_model, make_optimizer, loss, data, specs, metric=metric, **options)
    calls = len(found) // len(specs)
    for row, logical, (weights, sent) in zip(
        table.rows, found[calls - 1 :: calls], real, strict=True
    ):
        assert row.status == "ok"
        assert [name for name in weights if weights[name] != logical[name]] == [], row.spec
        if row.spec not in ("dense", "bf16", LGC):  # The statistics leave out LGC's network.
            assert row.total_bytes == sent, row.spec


CASES = {
    "sgd": (lambda: Net(512), sgd, ["lossless", "dgc(warmup=4)", LGC, "powersgd"]),
    "adam": (Net, adam, ["dgc", "qsgd", "bf16", "fp16+lossless", "blockwise(bits=4)"]),
    "unused": (Branching, sgd, ["lossless", "dgc(warmup=0)", "powersgd"]),
    "drifting": (Drifting, sgd, ["dgc(warmup=0)"]),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "world"), [("sgd", 2), ("sgd", 4), ("adam", 3), ("unused", 3), ("drifting", 3)]
)
def test_it_ends_with_the_bits_and_bytes_of_real_ranks(case, world):
    successes(run_ranks(check_prediction, world, case))


def small(specs, **options):
    given = {"make_model": Net, "make_optimizer": sgd, "loss": loss, "data": batches(5)}
    return compare(**given | {"specs": specs, "steps": 3, "ranks": 2} | options)


def test_the_table_has_dense_training_first_and_the_spread_over_seeds(tmp_path):
    table = small(["topk", "dense"], seeds=2, metric=lambda model: model.head.bias[0])
    dense, topk = records = json.loads(json.dumps(table.records()))
    assert [record["spec"] for record in records] == ["dense", "topk"]
    size = 4 * sum(p.numel() for p in Net().parameters())
    assert (dense["bytes_per_step"], dense["compression_ratio"]) == (size, 1)
    first, second = (run.metrics[3] for run in table.rows[1].runs)
    assert topk["metric"] == pytest.approx((first + second) / 2)
    assert topk["metric_std"] == pytest.approx(abs(first - second) / 2**0.5)
    assert f"{topk['metric']:#.4g} ± {topk['metric_std']:.2g}" in str(table).splitlines()[2]


@pytest.mark.parametrize("ranks", [2, 5])
def test_the_compression_ratio_is_of_one_message_whatever_the_ranks(ranks):
    table = compare(
        lambda: nn.Linear(128, 128),
        sgd,
        lambda model, x: model(x).square().mean(),
        lambda: torch.randn(4, 8, 128),
        ["bf16", "powersgd(matrix_rank=2)", "topk(keep=0.25,values=f32,defaults=plain)"],
        steps=1,
        ranks=ranks,
    )
    _, cast, factors, sparse = (row.compression_ratio for row in table.rows)
    assert (cast, factors) == (2, 129 * 128 / (2 * 2 * 128 + 128))  # two factors and the bias
    assert 32 / (0.25 * 32 + 2) < sparse < 32 / (0.25 * 24)  # An index takes under 8 bits.


def check_ratio_of_bfloat16(rank, world):
    def make_model():
        return nn.Linear(128, 128).bfloat16()

    def square(model, x):
        return model(x).square().mean()

    data = list(torch.randn(world, 8, 128, generator=torch.manual_seed(0)).bfloat16())
    for spec in ("powersgd", "sgc", "lgc(warmup=0,dense_below=1000)"):
        torch.manual_seed(SEED)
        model = nn.parallel.DistributedDataParallel(make_model())
        optimizer, _ = sgd(model)
        state = gradwire.torch.attach(model, spec, optimizer=optimizer, nodes=range(world))
        square(model, data[rank]).backward()
        optimizer.step()
        own = state.stats().lossy
        state.close()
        total = torch.tensor(own.exact_bytes + own.index_bytes + own.value_bytes + own.frame_bytes)
        torch.distributed.all_reduce(total)
        row = compare(make_model, sgd, square, data, spec, steps=1, ranks=world).rows[1]
        assert row.compression_ratio == 2 * 129 * 128 / (int(total) / world), spec


@pytest.mark.slow
def test_the_compression_ratio_of_a_bfloat16_model_follows_a_real_jobs_statistics():
    successes(run_ranks(check_ratio_of_bfloat16, 2))


def test_ranks_share_one_gradients_memory_under_a_lossy_method():
    sizes = []

    def watched(model):
        def note(optimizer, *_):
            sizes.append(model.head.weight.grad.untyped_storage().nbytes())

        (optimizer,) = adam(model)
        optimizer.register_step_post_hook(note)
        return optimizer

    small("dgc", make_optimizer=watched, ranks=4)
    size = 4 * sum(p.numel() for p in Net().parameters())
    assert sizes == [4 * size] * 3 + [size] * 3  # The first three steps are of dense training.


@pytest.mark.slow
def test_dgc_takes_its_state_and_little_else_under_the_default_allocator():
    script = """
import re, torch, gradwire.torch
from torch import nn

def run(layers, ranks):
    model = lambda: nn.Sequential(*[nn.Linear(512, 512) for _ in range(layers)])
    sgd = lambda model: torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    loss = lambda model, _: model(torch.randn(8, 512)).square().mean()
    table = gradwire.torch.compare(model, sgd, loss, [0], "dgc", steps=2, ranks=ranks)
    assert table.rows[1].status == "ok"

kib = lambda name: int(re.search(name + r":\\s+(\\d+)", open("/proc/self/status").read())[1])
torch.set_num_threads(1)
run(1, 2)
before = kib("VmRSS")
run(16, 16)
print((kib("VmHWM") - before) / 16 / (16 * 513 * 2))
"""
    # The residual and the momentum make two gradients. The warm-up's messages take nearly one.
    assert float(subprocess.check_output([sys.executable, "-c", script], text=True)) < 3.5


@pytest.mark.parametrize(("factor", "status"), [(1e15, "ok"), (float("inf"), "diverged in step 1")])
@pytest.mark.parametrize("spec", ["dgc", "lossless", LGC, "blockwise"])
def test_one_ranks_gradient_ends_a_run_only_if_it_is_not_finite(spec, factor, status):
    calls = iter(range(100))  # The second step of the spec begins with the ninth.

    def scaled(model, batch):
        value = loss(model, batch)
        if next(calls) == 8:
            value.register_hook(lambda gradient: gradient * factor)
        return value

    assert status in small(spec, loss=scaled, max_norm=1).rows[1].status


def test_a_run_goes_on_if_the_optimizers_hook_mends_the_gradients():
    def mending(model):
        def mend(*_):
            for p in model.parameters():
                p.grad.nan_to_num_(0, 0, 0)

        (optimizer,) = adam(model)
        optimizer.register_step_pre_hook(mend)
        return optimizer

    data = batches(6)
    data[2] = (*data[2][:2], float("nan"))
    assert small([], make_optimizer=mending, data=data).rows[0].status == "ok"


def test_batches_without_labels_are_left_out_of_the_loss():
    data = batches(40)
    for _, labels, _ in data[37:]:  # They are the last step's, and one of the step before.
        labels.fill_(-100)
    for row in small("dgc", data=data, steps=20).rows:
        assert row.status == "ok"
        assert row.loss == row.runs[0].losses[18] < 10


@pytest.mark.parametrize("spec", ["qsgd", "randomk", "powersgd", "blockwise(bits=4)"])
def test_each_seed_gives_a_method_other_random_numbers(spec):
    model = Net().eval()
    model.train = lambda _=True: model  # There is no dropout.
    given = {"make_model": lambda: model, "seeds": [0, 1, 2, 1]}
    dense, lossy = ([run.losses[-1] for run in row.runs] for row in small(spec, **given).rows)
    assert (len(set(dense)), len(set(lossy)), lossy[1]) == (1, 3, lossy[3])


def test_the_table_shows_each_warning_once_with_the_users_names():
    def vector():
        return nn.ParameterDict({"long": torch.ones(5000)})

    given = {"make_model": vector, "loss": lambda model, _: model["long"].square().sum()}
    table = small("powersgd", seeds=2, **given)
    (warning,) = table.rows[1].warnings
    assert "long" in warning
    assert str(table).endswith(f"\nwarning for powersgd: {warning}")


def test_a_spec_can_have_its_own_learning_rate():
    def tunable(model, lr=0.01):
        return torch.optim.SGD(model.parameters(), lr)

    table = small(["dgc", ("dgc", 0.04), ("dense", 0.04)], make_optimizer=tunable)
    dense, dgc = small("dgc", make_optimizer=lambda model: tunable(model, 0.04)).rows
    assert [row.lr for row in table.rows] == [None, None, 0.04, 0.04]
    assert table.rows[1].loss != table.rows[2].loss == dgc.loss
    assert table.rows[0].loss != table.rows[3].loss == dense.loss
    assert str(table).splitlines()[3].startswith("dgc lr=0.04 ")


def test_metrics_are_labeled_by_their_names():
    def accuracy(_):
        return 0.5

    assert str(small([], metric=accuracy)).split()[:3] == ["spec", "loss", "accuracy"]
    table = small([], metric=lambda _: {"top1": 0.25, "top5": torch.tensor(0.75)}, seeds=2)
    assert (table.rows[0].metric, table.rows[0].metrics) == (0.25, {"top1": 0.25, "top5": 0.75})
    header, dense = str(table).splitlines()
    assert header.split()[2:9] == ["top1", "top5", "bytes", "per", "step", "total", "bytes"]
    assert "0.2500 ± 0  0.7500 ± 0" in dense


@pytest.mark.parametrize("spec", ["dgc", "topk(way=two_shot)", "qsgd(feedback=true)", "powersgd"])
def test_ranks_write_their_means_to_one_place_without_changing_them(spec, monkeypatch):
    shared = small(spec, ranks=3).rows[1]
    monkeypatch.setattr(_core.LossyBucket, "share_means", lambda *_: None)
    assert small(spec, ranks=3).rows[1] == shared


def test_ctrl_c_returns_the_rows_so_far():
    calls, model = iter(range(100)), Net()  # A run makes six.
    before = bits(model)

    def interrupted(*arguments):
        if next(calls) == 15:
            raise KeyboardInterrupt
        return loss(*arguments)

    table = small(["qsgd", "dgc", "topk"], loss=interrupted, make_model=lambda: model)
    assert [row.status for row in table.rows] == ["ok", "ok", "seed 0 interrupted in step 1"]
    assert table.records()[:2] == small("qsgd", make_model=lambda: model).records()
    assert bits(model) == before


def test_lgc_has_the_error_of_its_autoencoder_and_the_correlation_of_the_ranks():
    def row(data, spec):
        model, product = (lambda: nn.Linear(8192, 1, bias=False)), lambda m, x: m(x).sum()
        return compare(model, adam, product, data, spec, steps=4, ranks=2).rows[1]

    ones, x = torch.ones(8192), torch.randn(8192, generator=torch.Generator().manual_seed(0))
    learning = row([ones, torch.cat([ones[:2048], 0 * ones[2048:]])], "lgc")
    assert (learning.correlation, learning.autoencoder_error) == (pytest.approx(0.5), None)
    # The leader's signs and scale say all about equal magnitudes, and less about others.
    exact, rough = (row([own], "lgc(warmup=0,learn=2,keep=1)") for own in (x.sign(), x))
    assert exact.autoencoder_error < rough.autoencoder_error < 1
    assert rough.autoencoder_error > 0.2  # The code has a quarter of the length.


@pytest.mark.parametrize(
    ("fault", "status"),
    [(lambda: float("nan"), "diverged in step 1"), (lambda: 1 / 0, "failed in step 1: ZeroDiv")],
)
def test_a_run_that_ends_early_loses_no_other_row(fault, status):
    calls = iter(range(100))  # A run makes six.
    table = small(["dgc", "qsgd"], loss=lambda *a: loss(*a) * (fault() if next(calls) == 8 else 1))
    assert table.rows[1].loss is None
    assert f"dgc    seed 0 {status}" in str(table)
    assert table.records()[::2] == small("qsgd").records()


@pytest.mark.slow
@pytest.mark.parametrize("metric", [None, lambda model: model.head.bias[0]])
def test_the_plot_ends_at_each_runs_bytes(metric, tmp_path):
    pyplot = pytest.importorskip("matplotlib.pyplot")
    calls = iter(range(100))
    failing = lambda *a: loss(*a) * (float("inf") if next(calls) == 12 else 1)  # noqa: E731
    table = small(["qsgd", "dgc"], loss=failing, metric=metric)
    figure = table.plot(tmp_path / "plot.png")
    pyplot.close(figure)
    ends = [line.get_xydata()[-1].tolist() for line in figure.axes[-1].lines]
    assert ends == [[r.total_bytes, r.metric if metric else r.loss] for r in table.rows[:2]]
    assert (tmp_path / "plot.png").stat().st_size


@pytest.mark.slow
def test_the_plot_stays_readable_with_twelve_specs():
    pyplot = pytest.importorskip("matplotlib.pyplot")
    long = "lgc(decoder=nonlinear,keep=0.005,start=200,warmup=100,learn=100)"
    specs = ["lossless", long, *(f"topk(keep=0.0{k}1)" for k in range(10))]
    data = batches(16)
    data[0] = (*data[0][:2], 100.0)
    figure = small(specs, data=data, steps=8, max_norm=1).plot()
    figure.draw_without_rendering()
    pyplot.close(figure)
    (legend,), (dense, *others) = figure.legends, figure.axes[0].lines
    box = legend.get_window_extent()
    assert 0 <= box.x0 < box.x1 <= figure.bbox.x1
    assert not any(box.overlaps(panel.get_tightbbox()) for panel in figure.axes)
    assert len({(line.get_color(), line.get_linestyle()) for line in others}) == 12
    assert all(dense.get_zorder() > line.get_zorder() for line in others)
    low, high = figure.axes[0].get_ylim()
    assert all(low < line.get_ydata()[-1] < high < line.get_ydata()[0] for line in others)


def test_it_leaves_generators_and_objects_as_they_were_and_pairs_the_runs():
    model, (x, y, _) = Net(), batches(1)[0]
    optimizer = adam(model)[0]
    loss(model, (x, y, 1)).backward()
    optimizer.step()
    generator = torch.Generator()
    loader = DataLoader(TensorDataset(x, y), 4, shuffle=True, generator=generator)

    def noisy(model, batch):
        return loss(model, (*batch, 1 + random.random() + np.random.rand()))  # noqa: NPY002

    def state():
        moments = [own["exp_avg"] for own in optimizer.state.values()]
        tensors = [torch.get_rng_state(), generator.get_state(), model.head.bias.grad, *moments]
        draws = random.getstate(), repr(np.random.get_state()[1:])  # noqa: NPY002
        return bits(model), [t.tolist() for t in tensors], draws, model.body.training

    before = copy.deepcopy(state())
    given = {"make_model": lambda: model, "make_optimizer": lambda _: optimizer, "data": loader}
    dense, _, lossless = small(["dgc", "lossless"], loss=noisy, metric=lambda _: 0, **given).rows
    assert state() == before
    assert not optimizer._optimizer_step_pre_hooks | optimizer._optimizer_step_post_hooks
    assert dense.runs[0].losses == lossless.runs[0].losses


def test_only_long_runs_show_progress(monkeypatch, capsys):
    monkeypatch.setattr(runs, "_PROGRESS_S", 1e9)
    small([])
    monkeypatch.setattr(runs, "_PROGRESS_S", -1)
    small([], progress=False)
    assert capsys.readouterr() == ("", "")
    small("qsgd")
    assert capsys.readouterr().err.endswith("run 2 of 2 (qsgd, seed 0), step 3 of 3\n")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"specs": ["dgcc"]}, "dgc"),
        ({"specs": ["auto"]}, "measured link"),
        ({"specs": ["auto(method=qsgd)"]}, "measured link"),
        ({"specs": ["adaptive(target_ms=5)"]}, "measured link"),
        ({"specs": [("dgc", 0.1)]}, "make_optimizer must take one"),
        ({"specs": [("dgc", 0)]}, "learning rate above 0"),
        ({"specs": ("dgc", 0.1)}, "or a pair"),
        ({"ranks": 1}, "ranks must be"),
        ({"steps": 1.5}, "steps must be"),
        ({"seeds": []}, "number of seeds"),
        ({"data": iter([])}, "read again"),
        ({"data": []}, "no batches"),
        ({"make_model": nn.Linear(1, 1)}, "lambda: model"),
        ({"make_model": lambda: nn.SyncBatchNorm(2)}, "SyncBatchNorm"),
        ({"make_optimizer": lambda _: None}, "must return a torch.optim"),
        ({"make_optimizer": lambda _: adam(Net())}, "that model's parameters"),
        ({"loss": lambda model, batch: model(batch[0])}, "scalar"),
    ],
)
def test_bad_arguments_are_named(options, message):
    with pytest.raises(ArgumentError, match=message):
        small(**{"specs": []} | options)
