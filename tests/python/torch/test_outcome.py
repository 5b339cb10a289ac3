"""Loops that react to a lossy gradient keep training, or a warning says what is lost."""

import copy
import itertools
import math
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from gradwire.torch import ShardedOptimizer, attach
from gradwire.torch._loop import passes
from gradwire.torch._loop.gradients import GradientWatch
from loops import logged_warnings
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

WIDTH = 128
WINDOW = 50
DGC = "dgc(warmup=0)"
SGD = {"kind": torch.optim.SGD, "momentum": 0.9}
OTHERS = ("DDP by node", "FSDP2", "HSDP", "ShardedOptimizer")
FRONT_ENDS = ["DDP", *(pytest.param(name, marks=pytest.mark.slow) for name in OTHERS)]


class Job:
    """A linear layer slowly learns to return zeros. Its dense gradient's norm stays below 1."""

    def __init__(self, front_end, spec, kind=torch.optim.AdamW, binds=True, **options):
        torch.manual_seed(0)
        self.layer = self.model = nn.Linear(WIDTH, WIDTH)
        nn.init.zeros_(self.layer.bias)
        self.data = torch.Generator().manual_seed(dist.get_rank())
        options["lr"] = 1e-4
        if front_end == "ShardedOptimizer":
            self.optimizer = ShardedOptimizer(kind, self.layer.parameters(), spec=spec, **options)
            self.state = self.optimizer
            return
        if front_end.startswith("DDP"):
            self.model = DistributedDataParallel(self.layer)
        else:
            sizes = {"shards": 2} if front_end == "FSDP2" else {"replicas": 2, "shards": 2}
            mesh = dist.init_device_mesh("cpu", (*sizes.values(),), mesh_dim_names=(*sizes,))
            fully_shard(self.layer, mesh=mesh)
        self.optimizer = kind(self.layer.parameters(), **options)
        nodes = {"nodes": [0, 0, 1, 1], "local_group": "auto"} if "node" in front_end else {}
        self.state = attach(self.model, spec, optimizer=self.optimizer if binds else None, **nodes)

    def loss(self):
        """The inputs are almost the same in each step, so the residual builds up."""
        x = torch.eye(WIDTH) + 0.01 * torch.randn(WIDTH, WIDTH, generator=self.data)
        x = torch.cat([x, -x])
        return self.model(x).square().sum() / 40

    def clip(self, limit):
        if isinstance(self.optimizer, ShardedOptimizer):
            return float(self.optimizer.clip_grad_norm_(limit))
        norm = nn.utils.clip_grad_norm_(self.layer.parameters(), limit)
        return float(getattr(norm, "full_tensor", norm.detach)())

    def train(self, steps, edit=lambda: None, limit=None):
        """Return the number of steps that were skipped because their norm exceeded the limit."""
        skipped = 0
        for _ in range(steps):
            self.loss().backward()
            edit()
            if limit is None or self.clip(limit) < limit:
                self.optimizer.step()
            else:
                skipped += 1
            self.optimizer.zero_grad()
        return skipped

    def outcome(self):
        return self.state.stats().outcome


def run(check, front_end, *arguments):
    world = 4 if front_end in ("DDP by node", "HSDP") else 2
    successes(run_ranks(check, world, front_end, *arguments))


def assert_said(said, words, times=1):
    """Rank 0 logs a method's warnings. All ranks fail with it, so that none is left waiting."""
    dist.broadcast_object_list(first := [said], 0)
    assert sum(words in line for line in first[0]) == times, first[0]


def check_skipping(rank, world, front_end):
    for spec, small in ((DGC, 2**22), ("powersgd", 0)):
        passes._CHEAP_COPIES = small, 2**16
        with logged_warnings() as said:
            job = Job(front_end, spec)
            skipped = job.train(WINDOW + 1, limit=1.0)
        assert 4 <= skipped < WINDOW / 2, (spec, skipped)
        assert_said(said, "is now halved")
        assert_said(said, "no_sync", times=0)
        assert not job.outcome().warnings


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.exhaustive(except_for=["DDP", "ShardedOptimizer"])
def test_a_loop_that_skips_large_norms_keeps_training(front_end):
    run(check_skipping, front_end)


def check_remedies_for_skipping(rank, world, front_end):
    for spec, limit in (("powersgd", 20.0), ("qsgd", 1.0)):
        with logged_warnings() as said:
            assert Job(front_end, spec).train(WINDOW + 1, limit=limit) == 0, spec
        assert said == []


@pytest.mark.slow
def test_a_higher_limit_or_qsgd_ends_the_skipping():
    run(check_remedies_for_skipping, "DDP")


def check_stall_is_noticed(rank, world, front_end):
    with logged_warnings() as said:
        job = Job(front_end, "powersgd")
        job.train(2 * WINDOW + 1, limit=1e-6)
    assert job.outcome().skipped == 1
    assert_said(said, "If the loop skips them for their size")


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.exhaustive(except_for=["DDP", "ShardedOptimizer"])
def test_a_stall_that_no_trial_ends_is_reported(front_end):
    run(check_stall_is_noticed, front_end)


def skips_after_overflow(job, steps, to_none=True):
    """The loop calls autograd.grad before zero_grad, as VQGAN does to weigh its losses."""
    job.state.set_loss_scale(1.0)
    skipped = 0
    for step in range(steps):
        loss = job.loss() * (math.inf if step == 2 else 1.0)
        torch.autograd.grad(loss, job.layer.weight, retain_graph=True)
        job.optimizer.zero_grad(to_none)
        loss.backward()
        if all(parameter.grad.isfinite().all() for parameter in job.layer.parameters()):
            job.optimizer.step()
        else:
            skipped += 1
    return skipped


def check_autograd_grad(rank, world, front_end):
    for spec, to_none in itertools.product(("powersgd", "topk", "qsgd"), (True, False)):
        assert skips_after_overflow(Job(front_end, spec), 6, to_none) == 1, spec


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS[:2])
def test_autograd_grad_before_zero_grad_does_not_repeat_an_overflow(front_end):
    run(check_autograd_grad, front_end)


def check_overflows_are_noticed(rank, world, front_end):
    for spec in ("topk", "qsgd"):
        with logged_warnings() as said, mock.patch.object(GradientWatch, "_end_backward"):
            skips_after_overflow(job := Job(front_end, spec), WINDOW + 1)
        assert job.outcome().skipped == 48 / 50
        assert_said(said, "48 of the last 50 steps were skipped")


@pytest.mark.slow
def test_without_a_second_look_the_check_notices_the_repeated_overflow():
    run(check_overflows_are_noticed, "DDP")


class Nested(nn.Sequential):
    def forward(self, x):
        for layer in self:
            x = checkpoint(layer, x, use_reentrant=True)
        return x.sum()


def check_nested_passes(rank, world):
    model = DistributedDataParallel(Nested(*(nn.Linear(64, 64) for _ in range(3))))
    attach(model, "topk")
    find = GradientWatch._find_carried
    with mock.patch.object(GradientWatch, "_find_carried", autospec=True, side_effect=find) as spy:
        for _ in range(3):
            model(torch.ones(64, requires_grad=True)).backward()
    assert spy.call_count == 2


def test_nested_backward_passes_do_not_look_at_gradients_that_are_being_exchanged():
    successes(run_ranks(check_nested_passes, 2))


def check_clipping(rank, world, front_end, by_value):
    job = Job(front_end, DGC, **SGD)

    def clip_values():
        nn.utils.clip_grad_value_(job.layer.parameters(), 0.002, foreach=False)

    with logged_warnings() as said:
        job.train(2 * WINDOW + 1, clip_values if by_value else lambda: job.clip(0.1))
    assert_said(said, "probably by clipping")
    assert job.outcome().removed > 0.75
    assert len(job.outcome().warnings) == 1


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.exhaustive(except_for=["DDP", "ShardedOptimizer"])
def test_clipping_the_norm_of_every_sparse_mean_is_reported(front_end):
    run(check_clipping, front_end, False)


@pytest.mark.slow
def test_clipping_the_values_of_every_sparse_mean_is_reported():
    run(check_clipping, "DDP", True)


def check_clipping_of_lossless_tensors(rank, world, front_end):
    limit = 1e-3
    for spec in (f"dgc(clip={limit},start=5)", f"dgc(clip={limit},keep=1,defaults=auto)"):
        job = Job(front_end, spec, **SGD)
        job.layer.bias.detach().add_(1)
        job.layer.weight.detach().zero_().add_(0.01)
        job.optimizer.param_groups[0]["lr"] = 1.0
        job.train(1)
        for parameter, before in ((job.layer.bias, 1), (job.layer.weight, 0.01)):
            change = parameter.detach() - before
            norm = float(getattr(change, "full_tensor", change.detach)().norm())
            # Two ranks or nodes clip to limit * sqrt(2), and with shards each of two does so.
            assert limit < norm < 2.02 * limit, (spec, parameter.shape)


@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_clip_acts_on_the_dense_start_and_on_vectors(front_end):
    run(check_clipping_of_lossless_tensors, front_end)


def classify(spec, limit=math.inf, skips=False):
    """Return the final loss, the largest norm, and the warnings of the first 50 steps."""
    torch.manual_seed(0)
    teacher = torch.randn(WIDTH, 64)
    layers = nn.Sequential(nn.Linear(WIDTH, 192), nn.GELU(), nn.Linear(192, 64))
    model = DistributedDataParallel(layers)
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    if spec:
        attach(model, spec, optimizer=optimizer)
    torch.manual_seed(1 + dist.get_rank())
    losses, norms, early = [], [], []
    for step, x in enumerate(torch.randn(150, 128, WIDTH)):
        with logged_warnings() as said:
            (loss := nn.functional.cross_entropy(model(x), (x @ teacher).argmax(1))).backward()
        early += said if step < 50 else []
        losses.append(loss.item())
        norms.append(float(nn.utils.clip_grad_norm_(model.parameters(), limit)))
        if norms[-1] < limit or not skips:
            optimizer.step()
        optimizer.zero_grad()
    return sum(losses[-20:]) / 20, max(norms), early


def check_limit_of_dense_training(rank, world):
    limit = 2 * classify(None)[1]
    free, _, _ = classify(DGC)
    for skips in (False, True):
        loss, _, said = classify(DGC, limit, skips)
        assert (loss, said) == (free, []), "No delivered gradient reaches the limit."


@pytest.mark.slow
def test_dgc_keeps_the_norm_limit_of_dense_training():
    successes(run_ranks(check_limit_of_dense_training, 2))


def check_harmless_edits(rank, world, front_end):
    scaled, adam = Job(front_end, DGC, **SGD), Job(front_end, DGC)
    assert scaled.outcome() is None
    with logged_warnings() as said:
        scaled.train(WINDOW + 1, lambda: [p.grad.div_(64) for p in scaled.layer.parameters()])
        adam.train(WINDOW + 1, lambda: adam.clip(0.01))
    assert said == []
    assert scaled.outcome().removed < 1e-3
    assert adam.outcome().removed > 0.75
    assert "outcome" not in adam.state.state_dict()["stats"]


@pytest.mark.slow
def test_a_constant_factor_and_clipping_under_adam_get_no_warning():
    run(check_harmless_edits, "DDP")


def check_diverging_residual(rank, world, front_end):
    """This quantizer's error is larger than its input, so error feedback multiplies it."""
    with logged_warnings() as said:
        job = Job(front_end, "qsgd(levels=4,norm=l2,bucket=128,feedback=true)")
        job.train(2 * WINDOW + 1)
    assert_said(said, "is still growing")
    assert job.outcome().residual > 1000


@pytest.mark.slow
def test_a_residual_that_grows_without_bound_is_reported():
    run(check_diverging_residual, "DDP")


def check_resuming(rank, world, front_end):
    cases = [("topk", {}), ("topk", {"binds": False}), (DGC, SGD), ("powersgd", SGD), ("qsgd", {})]
    for (spec, options), has_state in itertools.product(cases, (True, False)):
        first = Job(front_end, spec, **options)
        first.train(2)
        saved = copy.deepcopy(first.optimizer.state_dict())
        saved.pop("lossy", None)  # A ShardedOptimizer has the method's state in its own.
        with logged_warnings() as said:
            job = Job(front_end, spec, **options)
            job.optimizer.load_state_dict(saved)
            if has_state:
                job.state.load_state_dict(first.state.state_dict())
            job.train(2)
        # dgc leaves zeros in SGD's momentum, which a fresh optimizer can have too.
        assert_said(said, "residuals are lost", times=not has_state and spec not in ("qsgd", DGC))
        first.state.close()
        job.state.close()


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.exhaustive(except_for=["DDP", "ShardedOptimizer"])
def test_resuming_only_the_optimizer_is_reported(front_end):
    run(check_resuming, front_end)


def check_fresh_optimizers(rank, world, front_end):
    adagrad = {"kind": torch.optim.Adagrad, "initial_accumulator_value": 0.1}
    optimizers = {}, SGD, SGD | {"weight_decay": 1e-4}, adagrad
    for spec, options in itertools.product(("powersgd", DGC), optimizers):
        with logged_warnings() as said:
            job = Job(front_end, spec, **options)
            get_optimizer_state_dict(job.model, job.optimizer)
            assert job.optimizer.state
            job.train(4)
        assert said == []


@pytest.mark.slow
def test_an_optimizer_whose_state_is_only_initialized_has_not_resumed():
    run(check_fresh_optimizers, "DDP")


def check_masking(rank, world, front_end):
    mask = torch.rand(WIDTH, WIDTH) < 0.1
    job = Job(front_end, "powersgd", **SGD)
    weight = job.layer.weight
    weight.detach().mul_(mask)
    weight.register_hook(lambda gradient: gradient * mask)
    with logged_warnings() as said:
        job.train(WINDOW + 1, lambda: weight.grad.mul_(mask))
    assert said == []
    assert not weight[~mask].any()
    job.train(1)
    assert weight[~mask].any(), "The hook alone does not suffice, as the guide says."


@pytest.mark.slow
def test_masking_after_backward_keeps_pruned_weights_at_zero():
    run(check_masking, "DDP")
