"""An edit of .grad between backward() and step() gives DDP's weights, or step() raises."""

import os
import random
import warnings

import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError
from gradwire.torch import ShardedOptimizer, attach
from gradwire.torch._frontends.zero.edits import EditWatch
from ranks import run_ranks, successes
from torch import nn
from torch.nn.parallel import DistributedDataParallel

DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64]


def each(edit):
    return lambda model: [edit(p) for p in model.parameters() if p.grad is not None]


def clip_norm(limit):
    return lambda model: nn.utils.clip_grad_norm_(model.parameters(), limit)


def clip_value(limit):
    return lambda model: nn.utils.clip_grad_value_(model.parameters(), limit)


def clip_largest_element(model):
    gradient = model[0].weight.grad
    limit = float(gradient.abs().max()) * 0.9
    gradient.data.clamp_(-limit, limit)


SCALING = {
    "none": lambda model: None,
    "divided": each(lambda p: p.grad.div_(3)),
    "through data": each(lambda p: p.grad.data.mul_(0.7).div_(3).mul_(1.1)),
    "replaced": each(lambda p: setattr(p, "grad", p.grad / 7)),
    "negated": each(lambda p: p.grad.neg_()),
    "per parameter": each(lambda p: p.grad.div_(p.dim() + 1)),
    "to subnormals": each(lambda p: p.grad.div_(3000)),
    "cleared": lambda model: model[0].zero_grad(set_to_none=False),
    "dropped": lambda model: model[0].zero_grad(),
    "norm below its limit": clip_norm(1e4),
    "values below their limit": clip_value(1e4),
}
OTHERS = {
    "norm": clip_norm(0.01),
    "values": clip_value(0.001),
    "largest element": clip_largest_element,
    "sign": each(lambda p: setattr(p, "grad", p.grad.sign())),
    "magnitude": each(lambda p: p.grad.abs_()),
    "normalized": each(lambda p: p.grad.data.div_(p.grad.norm())),
    "by rank": each(lambda p: p.grad.mul_(1 + dist.get_rank())),
}


def layers(dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(48, 32), nn.Linear(32, 8)).to(dtype)


def sharded(model, spec="lossless"):
    return model, ShardedOptimizer(torch.optim.SGD, model.parameters(), spec=spec, lr=0.125)


def replicated(model):
    return DistributedDataParallel(model), torch.optim.SGD(model.parameters(), lr=0.125)


def attached(model):
    model, optimizer = replicated(model)
    attach(model, "lossless")
    return model, optimizer


def backward(model, step=0, factor=1.0):
    generator = torch.Generator().manual_seed(10 * step + dist.get_rank())
    x = torch.randn(4, 48, generator=generator).to(next(model.parameters()))
    (factor * model(x).float().square().mean()).backward()


def weights(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def train(model, optimizer, edit):
    for step in range(3):
        optimizer.zero_grad()
        backward(model, step)
        edit(getattr(model, "module", model))
        optimizer.step()
    return weights(model)


def check_scaling(rank, world, dtype):
    warnings.filterwarnings("ignore", ".*will raise once")
    model, optimizer = sharded(layers(dtype))
    plain = replicated(layers(dtype))
    for name, edit in SCALING.items():
        for module in (model, plain[0].module):
            module.load_state_dict(layers(dtype).state_dict())
        # Weights are below 1/4, and each step may round them differently.
        atol = 3 * torch.finfo(dtype).eps / 4
        found, expected = train(model, optimizer, edit), train(*plain, edit)
        torch.testing.assert_close(found, expected, rtol=0, atol=atol, msg=name)


def check_refusals(rank, world, dtype, spec):
    os.environ["GRADWIRE_DISABLE"] = str(int(spec == "disabled"))
    model, optimizer = sharded(layers(dtype), spec.replace("disabled", "lossless"))
    for edit in OTHERS.values():
        before = train(model, optimizer, SCALING["divided"])  # which turns overlap on
        optimizer.zero_grad()
        backward(model)
        edit(model)
        for _ in range(2):
            with pytest.raises(ArgumentError, match=r"optimizer\.clip_grad_norm_"):
                optimizer.step()
        assert torch.equal(weights(model), before)


def check_dtypes(rank, world):
    for dtype in DTYPES:
        check_scaling(rank, world, dtype)
        check_refusals(rank, world, dtype, "lossless")


def test_a_common_factor_gives_ddps_weights_and_other_edits_are_refused():
    successes(run_ranks(check_dtypes, 2))


def check_idle_clipping(rank, world):
    model, optimizer = sharded(layers())
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        train(model, optimizer, SCALING["divided"])
    with pytest.warns(UserWarning, match="will raise once") as caught:
        train(model, optimizer, clip_norm(1e4))
    assert len(caught) == 1


def test_clipping_that_has_not_yet_acted_is_announced_once():
    successes(run_ranks(check_idle_clipping, 2))


def check_own_sums(rank, world):
    results = []
    for model, optimizer in (sharded(layers()), replicated(layers())):
        totals = [torch.zeros_like(p) for p in model.parameters()]
        for step in range(2):
            backward(model, step)
            for total, p in zip(totals, model.parameters(), strict=True):
                total += p.grad
            optimizer.zero_grad()
        for total, p in zip(totals, model.parameters(), strict=True):
            p.grad = total
        optimizer.step()
        results.append(weights(model))
    torch.testing.assert_close(*results)


def test_gradients_may_be_assigned_after_zero_grad():
    successes(run_ranks(check_own_sums, 2))


def check_specs(rank, world):
    for spec in ("none", "topk", "qsgd", "disabled"):
        check_refusals(rank, world, torch.float32, spec)


@pytest.mark.slow
def test_edits_are_refused_under_every_kind_of_spec():
    successes(run_ranks(check_specs, 3))


def check_one_rank(rank, world):
    model = layers().requires_grad_(False)
    model[1].requires_grad_(True)
    model, optimizer = sharded(model)
    model.requires_grad_(True)

    def refuses(factor, edit):
        optimizer.zero_grad()
        backward(model, factor=factor if rank else 1.0)
        edit(model)
        with pytest.raises(ArgumentError, match="changed after backward"):
            optimizer.step()

    refuses(1e6, clip_norm(1e3))  # Only the rank with the spike clips.
    refuses(torch.nan, each(lambda p: p.grad.nan_to_num_()))
    refuses(1.0, clip_largest_element)  # of a parameter that was frozen
    refuses(1.0, lambda model: (optimizer.clip_grad_norm_(1.0), clip_value(1e-4)(model)))


def test_an_edit_that_changes_one_rank_or_one_element_is_refused_on_all():
    successes(run_ranks(check_one_rank, 2))


def check_means(rank, world):
    for name, edit in OTHERS.items():
        if name != "by rank":
            expected = train(*replicated(layers()), edit)
            assert torch.equal(train(*attached(layers()), edit), expected), name
            both = sharded(DistributedDataParallel(layers()))  # as Trainer and Lightning do
            assert torch.equal(train(*both, edit), expected), name


def check_hooks(rank, world):
    def clamp(p):
        p.grad.clamp_(-0.01, 0.01)

    results = []
    for model, optimizer in (sharded(layers()), replicated(layers())):
        first, second, *_ = model.parameters()
        first.register_hook(lambda gradient: gradient.triu())
        second.register_post_accumulate_grad_hook(clamp)
        results.append(train(model, optimizer, SCALING["none"]))
    assert torch.equal(*results)


@pytest.mark.parametrize("check", [check_means, check_hooks])
def test_any_edit_of_a_mean_or_in_a_hook_gives_ddps_weights(check):
    successes(run_ranks(check, 2))


@pytest.mark.parametrize("dtype", DTYPES)
def test_rounding_underflow_and_overflow_are_not_taken_for_an_edit(dtype):
    draw = random.Random(0)
    torch.manual_seed(0)
    parameters = [nn.Parameter(torch.zeros(n, dtype=dtype)) for n in (1, 2, 63, 1000) * 8]
    watch = EditWatch(is_enabled=True)
    for parameter in parameters:
        watch.add(parameter)
    for _ in range(25):
        factors, ranks = [2 ** draw.uniform(-16, 0) for _ in range(3)], []
        for _ in range(4):
            gradients = [
                (torch.randn(len(p)).relu() * 2 ** draw.uniform(-30, 16)).to(p) for p in parameters
            ]
            torch.autograd.backward(parameters, gradients)
            for parameter in parameters:
                parameter.grad.mul_(factors[0]).div_(-1 / factors[1]).mul_(factors[2])
            ranks.append(watch.numbers())
            for parameter in parameters:
                parameter.grad = None
        joined = [max(column) for column in zip(*ranks, strict=True)]
        assert watch.conflicts(joined, pytest.fail) == []
