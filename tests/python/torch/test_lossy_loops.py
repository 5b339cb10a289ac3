"""Lossy methods in ordinary loops: accumulation, loss scaling, idle parameters, momentum."""

import contextlib
import copy
import itertools
import math
import unittest

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import gradwire  # noqa: E402
from gradwire import _core  # noqa: E402
from gradwire.torch import ShardedOptimizer, attach  # noqa: E402
from gradwire.torch._session.padded import unpadded  # noqa: E402
from lossy_training import STATEFUL, bits, loss_of, wrapped  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402
from torch.optim import SGD, AdamW  # noqa: E402
from torch.testing import assert_close  # noqa: E402

pytestmark = pytest.mark.timeout(300)

DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64]
DENSE_DGC = (
    "dgc(keep=1,mask=false,values=f32,exact=true,defaults=plain)"  # momentum SGD, up to rounding
)


class Experts(torch.nn.Module):
    """A matrix of each dtype and a vector, whose gradients are the inputs; None leaves one idle."""

    def __init__(self):
        super().__init__()
        matrices = [torch.zeros(64, 64, dtype=dtype) for dtype in DTYPES]
        self.weights = torch.nn.ParameterList([*matrices, torch.zeros(8)])

    def forward(self, gradients):
        pairs = zip(self.weights, gradients, strict=True)
        return sum((weight * g).sum() for weight, g in pairs if g is not None)


class Run:
    """Experts with a hook, which ``restart`` returns to its initial state."""

    def __init__(self, rank, spec, **options):
        self.rank = rank
        self.model = DistributedDataParallel(Experts(), find_unused_parameters=True, **options)
        self.state = attach(self.model, spec)
        self._initial = self.state.state_dict()

    def restart(self):
        self.state.load_state_dict(self._initial)
        self.state.set_loss_scale(None)
        self.model.zero_grad()

    def backward(self, batch, scale=1.0, idle=(), overflow=None, accumulate=False):
        random = torch.Generator().manual_seed(10 * batch + self.rank)
        weights = list(self.model.parameters())
        # Multiples of 1/16 are exact in every dtype.
        given = [torch.randint(-16, 17, w.shape, generator=random) * scale / 16 for w in weights]
        if overflow is not None and self.rank == 1:
            given[overflow][3] = math.inf
        if not accumulate:
            self.model.zero_grad(set_to_none=batch % 2 == 0)
        self.model([None if k in idle else g for k, g in enumerate(given)]).backward()
        return [w.detach() * 0 if w.grad is None else w.grad / scale for w in weights]


def overflow_and_scale_leave_no_trace(run, spec):
    run.state.set_loss_scale(16)
    wanted = [run.backward(batch, 16) for batch in range(3)]
    run.restart()
    for batch, scale in enumerate([256, 4, 32]):
        run.state.set_loss_scale(scale)
        assert all(g.isnan().all() for g in run.backward(9, scale, overflow=batch)[:3])
        # The scales differ only in how they round float16's subnormal numbers.
        assert_close(run.backward(batch, scale), wanted[batch], rtol=0, atol=2**-24)


def residuals(run):
    """The saved state of the tensors, without the step count and the checksum that covers it."""
    saved = unpadded(run.state.state_dict()["lossy"]).tobytes()
    return saved[saved.index(b"weights.0") : -8]


def overflow_undoes_all_micro_batches(run, spec):
    run.state.set_loss_scale(1)
    run.backward(0)
    before = residuals(run)
    run.backward(1)
    run.backward(2, overflow=4, accumulate=True)
    assert run.backward(3, accumulate=True)[0].isnan().all()
    assert residuals(run) == before


def idle_parameters_keep_their_residuals(run, spec):
    run.backward(0)
    before = residuals(run)
    for batch in (1, 2):  # with gradients of zero, and of None
        assert not any(g.any() for g in run.backward(batch, idle=(0, 1, 2, 4))[:3])
        assert residuals(run) == before
    used_by_one_rank = run.backward(4, idle=(run.rank, 2))
    assert [bool(g.any()) for g in used_by_one_rank[:3]] == [True, True, False]


def micro_batches_are_compressed_once(run, spec):
    def accumulate_onto(value):
        run.restart()
        run.backward(0)
        for weight in run.model.parameters():
            weight.grad.fill_(value)  # in place of the first mean, so that sums are exact
        return run.backward(1, accumulate=True)[0] - value, residuals(run)

    (added, state), (other_added, other_state) = accumulate_onto(1), accumulate_onto(-4)
    assert added.any()
    assert_close(added, other_added)
    assert state == other_state


def advice_on_infinity_works(run, spec):
    with_nan = f"{spec[:-1]},nan=pass)" if spec.endswith(")") else f"{spec}(nan=pass)"
    with pytest.raises(RuntimeError, match=r"call state.set_loss_scale\(1.0\)") as caught:
        run.backward(0, overflow=0)
    if "nan=pass" in str(caught.value):
        passing = Run(run.rank, with_nan)
        assert not passing.backward(0, overflow=0)[0].isfinite().all()
    else:
        with pytest.raises(gradwire.ArgumentError, match="nan"):
            _core.LossyState(with_nan, 0, 1)
    run.state.reset()
    run.state.set_loss_scale(1.0)
    assert run.backward(0, overflow=0)[0].isnan().all()
    assert run.backward(1)[0].isfinite().all()


def sizes_are_relative_to_the_dense_gradient(run, spec):
    dense = sum(g.nbytes for g in run.backward(0))
    stats = run.state.stats()
    assert stats.original_bytes == stats.groups[spec].original_bytes == dense


def check_loops(rank, world, specs):
    for spec in specs:
        run = Run(rank, spec, gradient_as_bucket_view=True)
        for check in [
            overflow_and_scale_leave_no_trace,
            overflow_undoes_all_micro_batches,
            idle_parameters_keep_their_residuals,
            micro_batches_are_compressed_once,
            sizes_are_relative_to_the_dense_gradient,
            advice_on_infinity_works,
        ]:
            run.restart()
            try:
                check(run, spec)
            except AssertionError as error:
                raise AssertionError(f"{spec}: {check.__name__}") from error


@pytest.mark.slow
def test_every_dtype_in_every_loop():
    assert successes(run_ranks(check_loops, 2, STATEFUL)) == [None, None]


def fit(rank, spec, make_optimizer, micro_batches=1, no_sync=False, dtype=torch.float32):
    model = wrapped(dtype=dtype)
    if spec:
        attach(model, spec)
    optimizer = make_optimizer(model.parameters())
    batches = itertools.count()

    def closure():
        optimizer.zero_grad()
        for k in range(micro_batches):
            with model.no_sync() if no_sync and k == 1 else contextlib.nullcontext():
                (loss_of(model, rank, next(batches)) / micro_batches).backward()

    for _ in range(5):
        optimizer.step(closure)
    return list(model.parameters())


def sgd(**options):
    return lambda parameters: SGD(parameters, 0.1, **options)


def check_momentum_sgd(rank, world):
    for options, loop in [
        ({}, {"micro_batches": 3, "no_sync": True}),
        ({"weight_decay": 0.1}, {}),
        ({"weight_decay": 0.1, "nesterov": True}, {"micro_batches": 2}),
    ]:
        nesterov = str("nesterov" in options).lower()
        spec = DENSE_DGC.replace(")", f",nesterov={nesterov})")
        optimizer = sgd(momentum=0.9, foreach=True, **options)
        assert_close(fit(rank, spec, optimizer, **loop), fit(rank, None, optimizer, **loop))
    for dtype in DTYPES[:3]:
        found = fit(rank, "dgc(keep=0.1,defaults=plain)", sgd(momentum=0.5), dtype=dtype)
        wanted = fit(rank, "dgc(keep=0.1,momentum=0.5,defaults=plain)", sgd(), dtype=dtype)
        assert_close(found, wanted, rtol=0, atol=0)
    case = unittest.TestCase()
    with (case.assertNoLogs if rank else case.assertLogs)("gradwire", "WARNING") as logs:
        wide = [fit(rank, spec, sgd(momentum=0.9), dtype=torch.float64) for spec in ("dgc", None)]
    assert rank or ["does not apply to float64" in line for line in logs.output] == [True]
    assert_close(*wide)

    # The authors' weight decay: dense, after the exchange, with a momentum of its own.
    model = wrapped()
    attach(model, "dgc(keep=0.1,defaults=plain)")
    buffers = [torch.zeros_like(p) for p in model.parameters()]
    for step in range(5):
        model.zero_grad()
        loss_of(model, rank, step).backward()
        for p, buffer in zip(model.parameters(), buffers, strict=True):
            p.data -= 0.1 * (p.grad + buffer.mul_(0.9).add_(0.1 * p.data))
    found = fit(rank, "dgc(keep=0.1,defaults=plain)", sgd(momentum=0.9, weight_decay=0.1))
    assert_close(found, list(model.parameters()), rtol=0, atol=1e-4)  # values are sent as float16


@pytest.mark.slow
def test_dgc_takes_over_the_momentum_of_sgd():
    assert successes(run_ranks(check_momentum_sgd, 2)) == [None, None]


def check_other_optimizers(rank, world):
    case = unittest.TestCase()
    expect_warning = case.assertNoLogs if rank else case.assertLogs
    for optimizer in [AdamW, lambda p: ShardedOptimizer(SGD, p, lr=0.1, momentum=0.9)]:
        with expect_warning("gradwire", "WARNING") as logs:
            found = fit(rank, "dgc(keep=0.1,defaults=plain)", optimizer)
        assert rank or ["add momentum=0" in line for line in logs.output] == [True]
        with case.assertNoLogs("gradwire", "WARNING"):
            silent = fit(rank, "dgc(keep=0.1,momentum=0,defaults=plain)", optimizer)
        assert_close(found, silent, rtol=0, atol=0)
    for spec, factor in (
        ("dgc(keep=1,values=f32)", 1.0),
        ("dgc(keep=1,momentum=0.9,mask=false,values=f32)", 1.9),
    ):
        attach(model := wrapped(), spec)
        masters = AdamW(copy.deepcopy(model.module).parameters())
        means = []
        for _ in range(2):
            model.zero_grad()
            loss_of(model, rank, 0).backward()
            masters.step()
            means.append(next(model.parameters()).grad.clone())
        assert means[1].norm() / means[0].norm() == pytest.approx(factor, abs=0.1), spec


@pytest.mark.slow
def test_dgc_leaves_momentum_to_other_optimizers_and_says_so():
    assert successes(run_ranks(check_other_optimizers, 2)) == [None, None]


def check_grad_scaler(rank, world):
    for spec, fused in [("dgc", False), ("dgc", True), ("topk", False)]:
        make_optimizer = sgd(momentum=0.9, weight_decay=0.01, fused=fused)
        model = wrapped()
        state = attach(model, spec)
        optimizer = make_optimizer(model.parameters())
        scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        for batch in [0, None, None, 1, 2, 3, None, 4]:
            optimizer.zero_grad()
            factor = math.inf if batch is None and rank else 1
            scaler.scale(loss_of(model, rank, batch or 0) * factor).backward()
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == 2**14
        assert_close(list(model.parameters()), fit(rank, spec, make_optimizer), rtol=0, atol=0)
    with pytest.raises(gradwire.ArgumentError, match="above 0"):
        state.set_loss_scale(0)


@pytest.mark.slow
def test_a_grad_scaler_gives_the_weights_of_an_unscaled_run_without_the_bad_batches():
    assert successes(run_ranks(check_grad_scaler, 2)) == [None, None]


def check_scaled_residuals(rank, world):
    run = Run(rank, "topk")
    run.backward(0, 64)  # without telling the scale, so the residuals are scaled as in 0.1.0
    saved = {k: v for k, v in run.state.state_dict().items() if k not in ("ranks", "loop")}
    wanted = [run.backward(batch, 64) for batch in (1, 2)]
    run.state.load_state_dict(saved)
    for batch, scale in [(1, 64), (2, 8)]:
        run.state.set_loss_scale(scale)
        assert_close(run.backward(batch, scale), wanted[batch - 1], rtol=0, atol=0)


def test_the_scaled_residuals_of_an_old_checkpoint_keep_their_weight():
    assert successes(run_ranks(check_scaled_residuals, 2)) == [None, None]


def check_join(rank, world):
    model = wrapped()
    attach(model, "dgc(keep=0.1,defaults=plain)")
    optimizer = SGD(model.parameters(), 0.1, momentum=0.5)
    for steps in (2 * rank, 2):
        with model.join():
            for step in range(steps):
                optimizer.zero_grad()
                for half in range(2):
                    loss_of(model, rank, 2 * step + half).backward()
                optimizer.step()
            before_final_broadcast = bits(model)
    return before_final_broadcast


def test_a_rank_that_has_joined_keeps_the_momentum_of_the_others():
    one, other = successes(run_ranks(check_join, 2))
    assert one == other


def weights_that_skipped_batches_move(rank, spec, batches):
    """Only the skipped batches have inputs in the first 16 columns. batches: of each rank."""
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(64, 64, bias=False))
    weight = model.module.weight
    start, optimizer = weight.detach().clone(), SGD(model.parameters(), 0.1)
    state = attach(model, spec, optimizer=optimizer)
    torch.manual_seed(1 + rank)

    def train(steps):
        for step in range(steps):
            is_skipped = step in (1, 4, 6)
            x = torch.randn(8, 64)
            x[:, :16] *= 3 if is_skipped else 0
            optimizer.zero_grad()
            model(x).square().mean().backward()
            if not is_skipped:
                optimizer.step()

    with model.join():
        train(batches[rank])
    train(4)
    state.close()
    assert (weight != start).any()
    return int((weight != start)[:, :16].sum()), bits(model)


def check_skips_under_join(rank, world):
    # A rank's data end with a skipped batch or an applied one, and so do the others'.
    runs = itertools.product(["topk", "dgc", "powersgd"], [(7, 7), (2, 7), (7, 3), (0, 6)])
    return [weights_that_skipped_batches_move(rank, *run) for run in runs]


def test_a_skipped_batch_stays_out_of_the_weights_under_join_and_after_it():
    one, other = successes(run_ranks(check_skips_under_join, 2))
    assert [moved for moved, _ in one] == [0] * 12
    assert one == other


def what_is_learned_under_join(rank, world):
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(64, 64, bias=False))
    optimizer = SGD(model.parameters(), 0.01, 0.9)
    state = attach(model, "dgc(warmup=0)", optimizer=optimizer)
    torch.manual_seed(1 + rank)

    def train(sizes):
        for size in sizes:
            optimizer.zero_grad()
            model(size * torch.randn(8, 64)).square().mean().backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            if size != 2:
                optimizer.step()

    with model.join():
        train([1, 1, 1, 2, 1, 30, 1, 2, 1][: (2, 9)[rank]])
    train([1])
    (lossy,) = state._lossy_states()
    history = lossy.passes.loop.save().history
    return history.ratios, history.trials, history.norms, history.momentum


def test_a_rank_that_has_joined_learns_what_the_others_do_with_the_means():
    one, other = successes(run_ranks(what_is_learned_under_join, 2))
    assert len(one[0]["weight"]) > 3
    assert one == other


def weights_after_a_skip_ends_a_join(rank, spec, clears, resumes):
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = SGD(model.parameters(), 0.01, 0.9)
    state = attach(model, spec, optimizer=optimizer)
    torch.manual_seed(1 + rank)

    def train(sizes):
        for size in sizes:
            optimizer.zero_grad()
            (size * model(torch.randn(8, 64)).square().mean()).backward()
            if size == 1:
                optimizer.step()

    with model.join():
        train([1, 1, 1, 1, 1, 1e6][: (3, 6)[rank]])
        if clears:
            optimizer.zero_grad()
    if resumes:
        saved = state.state_dict()
        state.close()
        state = attach(model, spec, optimizer=optimizer)
        state.load_state_dict(saved)
    train([1] * 4)
    state.close()
    return bits(model)


def check_saving_after_join(rank, world):
    runs = itertools.product(["topk", "dgc(start=20)", "dgc", "powersgd"], [False, True])
    return [
        run
        for run in runs
        if weights_after_a_skip_ends_a_join(rank, *run, resumes=True)
        != weights_after_a_skip_ends_a_join(rank, *run, resumes=False)
    ]


def test_a_checkpoint_after_a_join_leaves_out_its_skipped_last_batch():
    assert successes(run_ranks(check_saving_after_join, 2)) == [[], []]


def check_unusual_gradients(rank, world):
    for module, x in [
        (torch.nn.Embedding(50, 40, sparse=True), torch.tensor([rank, 7])),
        (torch.nn.Linear(40, 40, dtype=torch.complex64), torch.ones(40) * (1j + rank)),
        (torch.nn.Conv2d(4, 5, 3).to(memory_format=torch.channels_last), torch.rand(1, 4, 5, 5)),
    ]:
        plain, model = (DistributedDataParallel(copy.deepcopy(module)) for _ in range(2))
        attach(model, DENSE_DGC)
        for one in (plain, model) * 3:
            one(x).abs().sum().backward()
        assert_close(model.module.weight.grad.to_dense(), plain.module.weight.grad.to_dense())
    model.module.weight.grad += rank
    with pytest.raises(RuntimeError, match="accumulate rank-local gradients under no_sync"):
        model(x).sum().backward()


@pytest.mark.slow
def test_sparse_complex_and_strided_gradients_accumulate_and_local_ones_raise():
    assert successes(run_ranks(check_unusual_gradients, 2)) == [None, None]


@pytest.mark.parametrize("spec", ["topk(feedback=false,force=true)", "qsgd", "qgz"])
def test_a_large_embedding_is_accepted(spec):
    """Without error feedback, so that nothing of its size is allocated."""
    state = _core.LossyState(spec, 0, 2)
    bucket = _core.LossyBucket(state, 0, "f32", [("embedding", (151_936, 896), False)])
    assert bucket.bytes() == 4 * 151_936 * 896
