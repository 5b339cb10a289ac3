"""Lossy rules, policies and sgc in DDP on real ranks."""

import math
import unittest

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import gradwire  # noqa: E402
from gradwire.torch import Rule, attach  # noqa: E402
from guides import snippets_of  # noqa: E402
from lossy_training import Loopback, bits, loss_of, train, wrapped  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch.testing import assert_close  # noqa: E402

pytestmark = pytest.mark.timeout(300)


def trained(rank, spec, rules=None, steps=4, plain=True, dtype=torch.float32):
    model = wrapped(dtype=dtype)
    state = attach(model, spec, rules)
    train(model, rank, range(steps), plain=plain)
    return model, state


def guide_snippets_run(rank, world):
    for code in snippets_of("lossy#A method per tensor")[1:]:
        optimizer = torch.optim.SGD((model := wrapped()).parameters(), lr=0.1)
        exec(code, names := {"gradwire": gradwire, "model": model, "optimizer": optimizer})
        train(model, rank, range(2), plain=True, optimizer=optimizer)
        assert names["state"].stats().lossy.elements > 0


def lgreco_does_not_depend_on_buckets_or_transport(rank, world):
    spec = "lgreco(method=powersgd(matrix_rank=2),every=2)"
    model, state = trained(rank, spec)
    assert bits(model) == Loopback(spec, world).train(4, plain=True)
    return state.plan()


def rules_apply_momentum_once_and_count_their_bytes(rank, world):
    rules = [Rule("3.*", spec="dgc(keep=1,mask=false,values=f32,exact=true,defaults=plain)")]
    found, wanted = (trained(rank, "none", r, plain=False)[0] for r in (rules, None))
    assert_close(found.state_dict(), wanted.state_dict())
    rules = [Rule("3.weight", spec="topk"), Rule("0.weight", spec="qgz")]
    model, state = trained(rank, "lossless", rules, dtype=torch.bfloat16)
    assert [state.plan()[f"{k}.weight"] for k in (0, 3, 5)] == ["qgz", "topk", "lossless"]
    sizes = {name: group.size_fraction for name, group in state.stats().groups.items()}
    assert sizes["3.weight"] < 0.1 < sizes["0.weight"] < 0.4 < sizes["lossless"]
    return bits(model)


def auto_switches_to_the_users_group_and_back(rank, world):
    """These methods lose nothing, so that the result does not depend on what is chosen."""
    wanted, _ = trained(rank, "none", steps=14, plain=False)
    for method in (
        "topk(keep=1,defaults=plain)",
        "dgc(keep=1,mask=false,values=f32,exact=true,defaults=plain)",
    ):
        model, state = trained(rank, f"auto(method={method},every=2)", steps=14, plain=False)
        assert_close(model.state_dict(), wanted.state_dict())
        assert (state.stats().plain_bytes > 0) == ("topk" in method)
    return state.plan(), state.stats().choice.reason


def nan_fails_or_skips_every_step_whatever_the_plan(rank, world):
    """In steps 4 and 5, auto leaves all buckets to the user's group."""

    def backward(model, step, factor):
        model.zero_grad()
        (loss_of(model, rank, step) * (factor if rank == 1 else 1)).backward()
        return all(p.grad.isfinite().all() for p in model.parameters())

    for spec in ("auto(method=topk)", "adaptive(target_ms=1e9)"):
        state = attach(model := wrapped(), spec)
        for step in range(18):
            with pytest.raises(RuntimeError, match=r"ArgumentError.*set_loss_scale"):
                backward(model, step, math.inf if step % 2 else math.nan)
            state.reset()
            assert backward(model, step, 1)
        assert (state.stats().plain_bytes > 0) == ("auto" in spec)
        attach(model := wrapped(), spec).set_loss_scale(1.0)
        for step in range(18):
            assert not backward(model, step, math.nan)
            assert backward(model, step, 1)
    attach(model := wrapped(), "auto(method=topk(nan=pass))")
    assert not any(backward(model, step, math.nan) for step in range(8))


def adaptive_warns_of_an_impossible_target(rank, world):
    case = unittest.TestCase()
    with (case.assertNoLogs if rank else case.assertLogs)("gradwire", "WARNING") as logs:
        model, state = trained(rank, "adaptive(target_ms=1e-9,every=2,min_keep=0.1)", steps=16)
    assert rank or ["out of reach" in line for line in logs.output] == [True]
    assert state.plan()["3.weight"] == "topk(delay=compensate,keep=0.1,values=f16)"
    return bits(model)


def sgc_accumulates_skips_overflows_and_reunites_the_replicas(rank, world):
    model = wrapped()
    attach(model, "sgc(threshold=-1,resync=8)").set_loss_scale(1)
    optimizer = torch.optim.Adam(model.parameters())
    for step in range(4):
        optimizer.step()
        optimizer.zero_grad()
        (loss_of(model, rank, 0) / rank).backward()
        assert model.module[0].weight.grad.isnan().all()
        optimizer.zero_grad()
        weights = [torch.empty(64, 32) for _ in range(world)]
        torch.distributed.all_gather(weights, model.module[0].weight.detach())
        assert torch.equal(weights[0], weights[1]) == (step == 0)
        for half in range(2):
            loss_of(model, rank, 2 * step + half).backward()
    assert_close(model.module[0].weight.detach(), sum(weights) / world)
    return bits(model)


def sgc_ignores_the_stale_parameters_of_joined_ranks(rank, world):
    models = [wrapped(), wrapped()]
    attach(models[0], "sgc(threshold=1,resync=3)")
    for model in models:
        with model.join():
            train(model, rank, range(4 if rank else 1), plain=True)
    assert_close(*(model.state_dict() for model in models))


def bad_input_fails_on_all_ranks(rank, world):
    for spec, rule, words in [
        ("lgreco" if rank else "adaptive", "topk", "ranks differ"),
        ("lossless", "topk" if rank else "qsgd", "ranks differ"),
        ("topk", "lgreco", "rule 1 .* works on the whole model"),
        ("auto", "topk", "cannot be combined with lossy rules"),
        ("lossless(pairs=false)", "topk", "beside a lossy method"),
    ]:
        with pytest.raises(gradwire.ArgumentError, match=words):
            attach(wrapped(), spec, [Rule("0.*", spec=rule)])
    _, state = trained(rank, "lgreco", steps=1)
    with unittest.TestCase().assertLogs("gradwire.torch", "WARNING") as logs:
        attach(wrapped(), "lgreco", [Rule("0.*", spec="qsgd")]).load_state_dict(state.state_dict())
    assert any("from other rules" in line for line in logs.output)


def plans_from_different_runs_fail_on_all_ranks(rank, world):
    spec = "lgreco(method=powersgd)"
    runs = [wrapped(), wrapped(), wrapped()]
    states = [attach(model, spec) for model in runs]
    for model, layer in zip(runs, (0, 3), strict=False):
        model.module[layer].weight.register_hook(lambda grad: 1000 * grad)
        train(model, rank, range(1), plain=True)
    states[2].load_state_dict(states[rank % 2].state_dict())
    with pytest.raises(RuntimeError, match="same checkpoint"):
        train(runs[2], rank, range(1), plain=True)
    saved = [trained(rank, "adaptive", steps=steps)[1].state_dict() for steps in (1, 8)]
    attach(model := wrapped(), "adaptive").load_state_dict(saved[rank])
    with pytest.raises(RuntimeError, match="same checkpoint"):  # only one would decide now
        train(model, rank, range(1), plain=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "world"),
    [
        pytest.param(guide_snippets_run, 2, marks=pytest.mark.pages),
        (lgreco_does_not_depend_on_buckets_or_transport, 3),
        (rules_apply_momentum_once_and_count_their_bytes, 3),
        (auto_switches_to_the_users_group_and_back, 2),
        (nan_fails_or_skips_every_step_whatever_the_plan, 2),
        (adaptive_warns_of_an_impossible_target, 2),
        (sgc_accumulates_skips_overflows_and_reunites_the_replicas, 2),
        (sgc_ignores_the_stale_parameters_of_joined_ranks, 2),
        (bad_input_fails_on_all_ranks, 2),
        (plans_from_different_runs_fail_on_all_ranks, 2),
    ],
)
def test_on_real_ranks(check, world):
    results = successes(run_ranks(check, world))
    assert results == results[:1] * world
