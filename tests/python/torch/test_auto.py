"""The spec "auto" on real ranks. No outcome depends on the clock; see also test_planner.py."""

from __future__ import annotations

import itertools
import logging
import unittest
from types import SimpleNamespace
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import gradwire  # noqa: E402
from gradwire.torch import attach, stats  # noqa: E402
from gradwire.torch._comm.link import Link  # noqa: E402
from gradwire.torch._config.spec import parse_spec  # noqa: E402
from gradwire.torch._session import joining  # noqa: E402
from gradwire.torch._session import step as session_step  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.device_mesh import init_device_mesh  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

pytestmark = pytest.mark.timeout(300)


@pytest.mark.parametrize(
    ("text", "order", "every", "candidates"),
    [
        ("auto", "gloo", 2000, ["none", "lossless(level=0)", "lossless(level=2)"]),
        ("auto(every=9)", "gloo", 9, ["none", "lossless(level=0)", "lossless(level=2)"]),
        (
            "auto",
            "rank",
            2000,
            ["lossless(coder=stored)", "lossless(level=0)", "lossless(level=2)"],
        ),
        ("bf16+auto", "gloo", 2000, ["bf16", "bf16+lossless(level=0)", "bf16+lossless(level=2)"]),
        (
            "fp16 + auto( every = 0 )",
            "rank",
            0,
            ["fp16+lossless(coder=stored)", "fp16+lossless(level=0)", "fp16+lossless(level=2)"],
        ),
        ("lossless(level=3)", "rank", 0, ["lossless(level=3)"]),
    ],
)
def test_candidates_have_the_same_bits(
    text: str, order: str, every: int, candidates: list[str]
) -> None:
    spec = parse_spec(text)
    assert (spec.every, spec.candidates(order == "gloo")) == (every, candidates)
    assert parse_spec(spec.text).text == spec.text
    assert {parse_spec(candidate).cast for candidate in candidates} == {spec.cast}


# --- on ranks -------------------------------------------------------------------------------------


def make_model() -> Any:
    torch.manual_seed(5)
    joining.measure_link = lambda *_: Link(1e9, level_0_s=1, piece_bytes=2**14)
    layers = nn.Sequential(nn.Linear(40, 160), nn.ReLU(), nn.Linear(160, 80), nn.Linear(80, 10))
    return DistributedDataParallel(layers, bucket_cap_mb=0.02)


def gradients_of_steps(model: Any, rank: int, steps: int) -> list[bytes]:
    found = []
    for step in range(steps):
        x = torch.randn(8, 40, generator=torch.Generator().manual_seed(100 * step + rank))
        model.zero_grad()
        model(x).pow(2).mean().backward()
        with torch.no_grad():
            for p in model.parameters():
                p -= 0.01 * p.grad
        found += [p.grad.view(torch.uint8).numpy().tobytes() for p in model.parameters()]
    return found


def make_up_times(patch: pytest.MonkeyPatch, state: Any, rank: int, quickest: str) -> list[str]:
    """Let a rank measure what was made up, each rank other numbers; returns the specs in use."""
    tuner, used = state._session._context.tuner, []

    def take_times() -> tuple[float, ...]:
        used.append(tuner.spec.text)
        step_s = (800 if tuner.spec.text == quickest else 1000) + 10 * rank
        return step_s, 700, 700, 70

    patch.setattr(tuner, "_take_times", take_times)
    return used


def check_bits(rank: int, world: int, spec: str, order: str, quickest: str) -> Any:
    reference = make_model()
    if order == "rank" or spec != "auto":
        attach(reference, spec.replace("auto", "lossless(coder=stored)"), order=order)
    expected = gradients_of_steps(reference, rank, 36)
    model = make_model()
    state = attach(model, spec, order=order)
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("gradwire.torch").addHandler(handler)
    logging.getLogger("gradwire.torch").setLevel(logging.INFO)
    with pytest.MonkeyPatch.context() as patch:
        used = make_up_times(patch, state, rank, quickest)
        assert gradients_of_steps(model, rank, 36) == expected
    choice = stats(model).choice
    assert choice is not None
    assert state.state_dict()["choice"] == choice.spec
    return used, choice.spec, choice.reason, choice.predicted_step_ms, lines


CASES = [
    ("auto", "gloo", "lossless(level=0)"),
    ("auto", "gloo", "none"),
    ("auto", "rank", "lossless(level=2)"),
    ("bf16+auto", "gloo", "bf16+lossless(level=2)"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "order", "quickest"), CASES)
def test_bits_stay_while_candidates_are_tried(spec: str, order: str, quickest: str) -> None:
    first, second = successes(run_ranks(check_bits, 2, spec, order, quickest))
    assert first[:4] == second[:4]
    used, choice, reason = first[:3]
    assert set(used) == set(parse_spec(spec).candidates(order == "gloo"))
    assert used[-3:] == [choice] * 3 == [quickest] * 3
    assert f"{quickest} 8" in reason  # 810 s: those of the slower rank
    line, *notices = first[4]
    assert len(notices) == (quickest == "none")
    assert line.startswith(f"auto: {quickest}, 810000.0 ms per step")
    assert second[4] == []


def check_misread_link(rank: int, world: int) -> None:
    """The link seems slow at first, but steps are fastest without compression."""
    model, case = make_model(), unittest.TestCase()
    joining.measure_link = lambda *_: Link(1e8, level_0_s=1e-9, level_2_s=1e-8)
    state = attach(model, "auto(every=20)")
    expect = case.assertNoLogs if rank else case.assertLogs
    with pytest.MonkeyPatch.context() as patch, expect("gradwire.torch", "WARNING") as logs:
        used = make_up_times(patch, state, rank, "none")
        gradients_of_steps(model, rank, 70)
    assert used[:7] == ["lossless(level=0)"] * 3 + ["none"] * 4
    assert state._session._context.tuner._status.decisions == 2
    assert stats(model).choice.spec == "none"
    if rank == 0:
        (notice,) = logs.output
        assert "GRADWIRE_DISABLE=1" in notice


@pytest.mark.slow
def test_it_measures_at_once_and_says_once_that_compression_gains_nothing() -> None:
    successes(run_ranks(check_misread_link, 2))


def hybrid_model(spec: str) -> tuple[Any, Any]:
    torch.manual_seed(5)
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))
    model = fully_shard(nn.Linear(40, 400), mesh=mesh)
    return model, attach(model, spec, nodes=[0, 0, 1, 1])


def hybrid_step(model: Any, rank: int) -> bytes:
    model.zero_grad()
    model(torch.randn(8, 40, generator=torch.Generator().manual_seed(rank))).sum().backward()
    return model.weight.grad.to_local().numpy().tobytes()


def check_notice_of_groups(rank: int, world: int) -> None:
    for between_nodes in ("lossless(level=0)", "none"):
        (model, state), case = hybrid_model("auto"), unittest.TestCase()
        expect = case.assertLogs if (rank, between_nodes) == (0, "none") else case.assertNoLogs
        with pytest.MonkeyPatch.context() as patch, expect("gradwire.torch", "WARNING"):
            for session in state._collectives.sessions.values():
                quickest = between_nodes if session.spans_nodes else "none"
                make_up_times(patch, SimpleNamespace(_session=session), rank, quickest)
            for _ in range(27):
                hybrid_step(model, rank)
        assert stats(model).choice.spec == "none"  # This is the choice inside the nodes.


@pytest.mark.slow
def test_it_advises_against_compression_only_if_no_group_of_the_model_gains() -> None:
    successes(run_ranks(check_notice_of_groups, 4))


def check_link_inside_nodes(rank: int, world: int) -> None:
    """The second of the later measurements finds the link fast. The probes are really sent."""
    joining.measure_link = lambda *_: Link(1e8, level_0_s=1e-9, level_2_s=1e-8)
    verdicts, measure = [True, False], session_step.is_still_slow
    session_step.is_still_slow = lambda *given: (measure(*given), verdicts.pop(0))[1]
    model, state = hybrid_model("lossless")
    found, gathered = set(), [0]
    for _ in range(18):
        found.add(hybrid_step(model, rank))
        gathered.append(state.stats().all_gather.sent_bytes)
    sent = [after - before for before, after in itertools.pairwise(gathered)]
    assert len(found) == 1
    assert max(sent[:16]) < 0.95 * min(sent[16:])


@pytest.mark.slow
def test_a_link_inside_a_node_that_only_seemed_slow_stops_being_compressed() -> None:
    successes(run_ranks(check_link_inside_nodes, 4))


def check_measured(rank: int, world: int) -> Any:
    """With real times: whatever is chosen, all ranks choose the same, and bits are those of DDP."""
    expected = gradients_of_steps(make_model(), rank, 64)
    model = make_model()
    attach(model, "auto(every=1)")
    assert gradients_of_steps(model, rank, 64) == expected
    choice = stats(model).choice
    assert choice is not None
    return choice.spec, choice.reason


@pytest.mark.slow
@pytest.mark.parametrize("world", [2, 3])
def test_all_ranks_choose_alike_from_what_they_measure(world: int) -> None:
    results = successes(run_ranks(check_measured, world))
    assert len(set(results)) == 1
    assert results[0][1] != "not measured yet"


def check_resumed(rank: int, world: int) -> Any:
    model = make_model()
    state = attach(model, "auto")
    saved = {**state.state_dict(), "choice": "lossless(level=1)"}  # as version 0.1 saved it
    state.load_state_dict(saved)
    gradients_of_steps(model, rank, 5)
    assert stats(model).choice.spec == "lossless(level=0)"
    assert stats(model).choice.measured_step_ms > 0
    assert stats(model).plain_bytes == 0
    state.load_state_dict({**saved, "choice": "none"})  # too late: other ranks may not load it
    assert state.state_dict()["choice"] == "lossless(level=0)"

    model = make_model()
    state = attach(model, "auto")
    if rank == 1:
        state.load_state_dict(saved)
    with pytest.raises(RuntimeError, match=r"auto with none.*auto with lossless\(level=0\)"):
        gradients_of_steps(model, rank, 1)


def test_a_saved_choice_is_taken_over_and_must_be_that_of_all_ranks() -> None:
    successes(run_ranks(check_resumed, 2))


def check_planned(rank: int, world: int) -> None:
    """Level 2 is the last of three on trial. It wins, is used and is saved."""
    expected = gradients_of_steps(make_model(), rank, 34)
    state = attach(model := make_model(), "auto")
    times = iter([1000] * 7 + [1000, 900, 800] * 9)
    state._session._context.tuner._take_times = lambda: (next(times), 700, 700, 70)
    assert gradients_of_steps(model, rank, 34) == expected
    assert state.plan()["3.bias"] == state.plan()["2.weight"] == "lossless(level=2)"
    assert state.stats().groups["auto"].original_bytes == state.stats().original_bytes
    assert state.stats().policy_ms > 0
    resumed = attach(restarted := make_model(), "auto")
    resumed.load_state_dict(state.state_dict() | {"plan": "020701"})  # as release 0.3 saved it
    gradients_of_steps(restarted, rank, 2)
    assert resumed.plan() == state.plan()

    sharded = attach(model := fully_shard(nn.Linear(8, 8)), "auto")
    if rank == 1:
        saved = sharded.state_dict() | {"plans": '[{"choice": "lossless(level=0)"}]'}
        sharded.load_state_dict(saved)
        assert sharded.state_dict() == saved
    with pytest.raises(gradwire.ArgumentError, match="auto with none"):
        model(torch.ones(8))


def test_the_winner_keeps_the_bits_and_resumes() -> None:
    successes(run_ranks(check_planned, 2))


def check_failure(rank: int, world: int) -> Any:
    """A step of the trial fails on one rank: all repeat it, measure anew, and choose alike."""
    model = make_model()
    state = attach(model, "auto")
    with pytest.MonkeyPatch.context() as patch:
        used = make_up_times(patch, state, rank, "lossless(level=2)")
        gradients_of_steps(model, rank, 8)
        assert state._session._context.tuner.spec.method  # in the trial
        with pytest.MonkeyPatch.context() as broken:
            if rank == 1:
                broken.setattr(
                    state._session._supervisor.failures,
                    "check",
                    lambda *_: state._session._supervisor.failures.note(
                        gradwire.CorruptError("harm")
                    ),
                )
            with pytest.raises(RuntimeError, match="harm"):
                gradients_of_steps(model, rank, 3)
        state.reset()
        gradients_of_steps(model, rank, 30)
    return used, stats(model).choice.spec


@pytest.mark.slow
def test_a_failed_trial_is_measured_anew_on_all_ranks() -> None:
    first, second = successes(run_ranks(check_failure, 2))
    assert first == second
    used, choice = first
    assert choice == "lossless(level=2)"
    assert used[-30:-26] == ["none"] * 4


def check_alone(rank: int, world: int) -> Any:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRADWIRE_DISABLE", "1")
        model = make_model()
        attach(model, "auto")
        gradients_of_steps(model, rank, 9)
        assert stats(model).choice is None
        assert stats(model).original_bytes == 0
    model = make_model()
    state = attach(model, "auto", order="rank")
    gradients_of_steps(model, rank, 9)
    return state.state_dict()["choice"], state.stats().original_bytes


def test_alone_or_switched_off_nothing_is_tried() -> None:
    assert successes(run_ranks(check_alone, 1)) == [("", 0)]


def test_bad_specs_say_what_auto_takes() -> None:
    with pytest.raises(gradwire.ArgumentError, match="every=n"):
        parse_spec("auto(cast=bf16)")
