"""A spec means what it says, and one that does not suit the job warns once."""

import logging
import os
from functools import partial

import pytest
import torch
from gradwire.torch import DiLoCo, Rule, ShardedOptimizer, attach
from lossy_training import bits, make_module, train, wrapped
from ranks import run_ranks, successes
from torch.nn.parallel import DistributedDataParallel

SGD = partial(torch.optim.SGD, lr=0.01)
MOMENTUM = partial(SGD, momentum=0.9)


def listen():
    """Return the list to which later warnings are added."""
    heard, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: heard.append(record.getMessage())
    logging.getLogger("gradwire").handlers = [handler]
    return heard


def warnings_of(rank, spec, optimizer, **options):
    heard, model = listen(), wrapped()
    optimizer = optimizer(model.parameters())
    state = attach(model, spec, optimizer=optimizer, **options)
    train(model, rank, range(3), plain=True, optimizer=optimizer)
    state.close()
    return heard


def check_warnings(rank, world):
    adam = torch.optim.AdamW
    for spec, optimizer, expected in [
        ("dgc(keep=0.001)", MOMENTUM, None),
        ("auto(method=topk(keep=0.5))", SGD, None),
        ("onebit", adam, "meant for SGD"),
        ("lgc", adam, "meant for SGD"),
        ("lgc(decoder=nonlinear,start=9,project=false)", MOMENTUM, "project=true"),
        ("lgc(decoder=nonlinear,start=9)", MOMENTUM, None),
        ("sign", SGD, "majority vote"),
        ("threshold(bound=0.01)", SGD, None),
        ("dgc(keep=0.001,defaults=plain)", SGD, None),
        ("dgc(momentum=0.9)", SGD, None),
        ("topk(keep=0.1,defaults=auto)", SGD, None),
        ("dgc", MOMENTUM, None),
        ("powersgd(matrix_rank=2)", MOMENTUM, None),
        *((spec, MOMENTUM, None) for spec in ("onebit", "efsign", "terngrad", "lgc")),
        *(("dgc(keep=0.01)", one, None) for one in (SGD, MOMENTUM, adam)),
    ]:
        found = [bool(expected) and expected in line for line in warnings_of(rank, spec, optimizer)]
        assert found == ([True] if expected and rank == 0 else []), spec

    heard = warnings_of(rank, "lgc(decoder=nonlinear,start=9,project=false)", adam)
    assert rank or (len(heard) == 2 and "project=true" in heard[0] and "for SGD" in heard[1])

    heard, model = listen(), wrapped()
    state = attach(model, "powersgd")
    torch.optim.LBFGS(make_module().parameters()).step(lambda: 0.0)  # of another model
    assert not heard
    torch.optim.LBFGS(model.parameters()).step(lambda: 0.0)
    assert ["LBFGS" in line for line in heard] == [True] * (rank == 0)
    torch.optim.Muon([p for p in model.parameters() if p.dim() == 2]).step()
    assert rank or "under Muon" in heard[-1]
    state.close()

    heard = listen()
    ShardedOptimizer(torch.optim.SGD, make_module().parameters(), spec="sign", lr=1)
    assert rank or "majority vote" in heard[0]
    heard, module = listen(), make_module()
    DiLoCo(module, SGD(module.parameters()), spec="sign", fragments=3)
    assert len(heard) == (rank == 0)

    # One method's warning does not hide another's, and two rules do not repeat one.
    rules = [Rule("0.weight", spec="terngrad"), Rule("*.weight", spec="sign(way=gather)")]
    for spec in ("sign", "onebit"):
        text = "\n".join(warnings_of(rank, spec, adam, rules=rules))
        for expected in ("majority vote", "meant for SGD"):
            assert text.count(expected) == (rank == 0), (spec, expected)


@pytest.mark.slow
def test_each_hazard_warns_once_and_only_where_it_applies():
    successes(run_ranks(check_warnings, 2))


def distance(spec, momentum):
    """How far 60 steps of a constant gradient move the weights."""
    layer = torch.nn.Linear(64, 64, bias=False)
    torch.nn.init.zeros_(layer.weight)
    model, optimizer = DistributedDataParallel(layer), SGD(layer.parameters(), momentum=momentum)
    attach(model, spec, optimizer=optimizer)
    for _ in range(60):
        optimizer.zero_grad()
        model(torch.ones(1, 64)).sum().backward()
        optimizer.step()
    return -layer.weight.mean().item()


def check_step_sizes(rank, world):
    for momentum in (0, 0.9):
        found = distance("dgc(mask=false)", momentum)
        assert found == pytest.approx(distance("none", momentum), rel=0.1)
    assert distance("dgc(momentum=0.9)", 0) > 2 * distance("none", 0)


@pytest.mark.slow
def test_dgc_takes_steps_of_the_optimizers_size():
    successes(run_ranks(check_step_sizes, 2))


def check_disabled(rank, world):
    os.environ["GRADWIRE_DISABLE"] = "1"
    (line,) = warnings_of(rank, "dgc(momentum=0.9)", SGD)
    assert "the momentum of 0.9 that dgc applies is gone" in line
    for spec in ("dgc", "dgc(momentum=0)", "topk(keep=0.1)"):
        assert warnings_of(rank, spec, SGD) == []


def test_disabling_dgc_says_that_its_momentum_is_gone():
    successes(run_ranks(check_disabled, 2))


def check_resume(rank, world):
    weights = []
    for spec in ("topk", "topk(keep=0.01)", "\ufeffTopK( keep = 0.01 )\r\n\r\n"):
        first, second = wrapped(), wrapped()
        saving = attach(first, "topk")
        train(first, rank, range(2), plain=True)
        attach(second, spec).load_state_dict(saving.state_dict())
        train(second, rank, range(2), plain=True)
        weights.append(bits(second))
    assert weights[0] == weights[1] == weights[2]


@pytest.mark.slow
def test_naming_a_default_keeps_checkpoints_and_results():
    successes(run_ranks(check_resume, 2))
