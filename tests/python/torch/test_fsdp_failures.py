"""Failures of sharded training: every rank gets an error that says what happened, and none hangs.

No test measures time. What hangs is ended by ``run_ranks``, and is then a failure of kind "hung".
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

torch = pytest.importorskip("torch")

import gradwire  # noqa: E402
from faults import ENVELOPE, HEADER, PAYLOAD, tamper  # noqa: E402
from gradwire.torch import attach  # noqa: E402
from gradwire.torch._session.routes.host import HostRoute  # noqa: E402
from ranks import LIMIT_S, Failure, run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from training_loop import take_steps  # noqa: E402

pytestmark = pytest.mark.timeout(300)

SHORT_TIMEOUT_S = 1.0  # Only the step that must fail has it.
BAD_RANK = 1
BAD_STEP = 3


def sharded(width: int = 60) -> Any:
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(60, width), nn.Linear(width, 61), nn.Linear(61, 60))
    for layer in model:
        fully_shard(layer)
    return fully_shard(model)


def train_step(model: Any, optimizer: Any, rank: int, step: int) -> None:
    x = torch.randn(8, 60, generator=torch.Generator().manual_seed(step + rank))
    take_steps(optimizer, lambda _: model(x).pow(2).mean(), [step])


def failing_step(model: Any, rank: int, before: Callable[[int], None]) -> tuple[str, int]:
    """The error, and how many steps ended before it; later passes fail at once."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step in range(BAD_STEP + 2):
        try:
            before(step)
            train_step(model, optimizer, rank, step)
        except gradwire.GradwireError as error:
            with pytest.raises(gradwire.GradwireError, match="are not valid"):
                model(torch.ones(8, 60))
            return str(error), step
    raise AssertionError("no step failed")


def check_specs(rank: int, world: int, specs: list[str]) -> str:
    with pytest.raises(gradwire.ArgumentError) as caught:
        attach(sharded(), specs[rank])
    dist.barrier()
    return str(caught.value)


def test_different_specs_are_refused_on_every_rank() -> None:
    specs = ["lossless", "lossless", "lossless(level=3)"]
    for message in successes(run_ranks(check_specs, 3, specs)):
        assert "rank 2 has spec 'lossless(level=3)'" in message
        assert "rank 0 has spec 'lossless'" in message


def test_a_bad_spec_on_one_rank_is_named_on_the_others() -> None:
    one, other = successes(run_ranks(check_specs, 2, ["lossles", "lossless"]))
    assert one.startswith("spec 'lossles': ")
    assert "did you mean 'lossless'?" in other


def check_corrupt(rank: int, world: int, way: str, number: int, at: int) -> Any:
    model = sharded()
    state = attach(model, "lossless")
    with pytest.MonkeyPatch.context() as patch:
        arm = tamper(patch, way, number, at)
        result = failing_step(
            model, rank, lambda step: arm() if (rank, step) == (BAD_RANK, BAD_STEP) else None
        )
    assert isinstance(state.error, gradwire.GradwireError)
    dist.barrier()  # rank 0 keeps the store in which the others look for the cause
    return result


@pytest.mark.slow
@pytest.mark.parametrize("world", [2, 3])
@pytest.mark.parametrize(
    ("way", "number", "at", "words"),
    [
        ("all_gather", 1, PAYLOAD, "checksum"),
        ("all_gather", 4, PAYLOAD, "checksum"),
        ("reduce_scatter", 1, PAYLOAD, "checksum"),
        ("reduce_scatter", 3, PAYLOAD, "checksum"),  # the last exchange of the step
        ("all_gather", 2, ENVELOPE, "envelope is damaged"),  # rank 1 cannot follow any more
        ("reduce_scatter", 3, HEADER, "header is damaged"),
    ],
)
@pytest.mark.exhaustive(
    except_for=[
        "all_gather-1-48-checksum-2",
        "reduce_scatter-3-48-checksum-3",
        "all_gather-2-4-envelope is damaged-2",
        "reduce_scatter-3-20-header is damaged-3",
    ]
)
def test_corrupt_bytes_reach_every_rank_as_an_error(
    world: int, way: str, number: int, at: int, words: str
) -> None:
    for message, ended in successes(run_ranks(check_corrupt, world, way, number, at)):
        assert words in message
        assert ended == BAD_STEP


def check_corrupt_evaluation(rank: int, world: int) -> str:
    """The last all-gather of a pass without gradients is damaged on one rank."""
    model = sharded()
    attach(model, "lossless")
    with pytest.MonkeyPatch.context() as patch, torch.no_grad():
        arm = tamper(patch, "all_gather", 3, PAYLOAD)
        outputs = [model(torch.ones(8, 60))]
        if rank == BAD_RANK:
            arm()
        with pytest.raises(gradwire.GradwireError) as caught:
            outputs.extend(model(torch.ones(8, 60)) for _ in range(2))
    assert all(torch.equal(output, outputs[0]) for output in outputs)
    dist.barrier()
    return str(caught.value)


@pytest.mark.slow
def test_a_corrupt_parameter_gives_no_output_and_reaches_all_ranks_by_the_next_pass() -> None:
    for message in successes(run_ranks(check_corrupt_evaluation, 3)):
        assert "checksum" in message


def check_killed(rank: int, world: int) -> Any:
    model = sharded()
    attach(model, "lossless")

    def die(step: int) -> None:
        if (rank, step) == (BAD_RANK, BAD_STEP):
            os.kill(os.getpid(), signal.SIGKILL)

    return failing_step(model, rank, die)


@pytest.mark.slow
@pytest.mark.parametrize("world", [2, 3])
def test_a_killed_rank_is_an_error_on_the_others(world: int) -> None:
    results = run_ranks(check_killed, world)
    assert isinstance(results.pop(BAD_RANK), Failure)
    for message, ended in successes(results):
        assert "A rank has died" in message
        assert ended == BAD_STEP


def check_stalled(rank: int, world: int) -> Any:
    """Rank 1 comes to its step only when rank 0 has given it up."""
    model = sharded()
    attach(model, "lossless")
    store = dist.distributed_c10d._get_default_store()

    def stall(step: int) -> None:
        if step == BAD_STEP and rank != BAD_RANK:
            dist.distributed_c10d._set_pg_timeout(timedelta(seconds=SHORT_TIMEOUT_S))
        if (rank, step) == (BAD_RANK, BAD_STEP):
            store.wait(["given up"], timedelta(seconds=LIMIT_S))

    result = failing_step(model, rank, stall)
    if rank != BAD_RANK:
        store.set("given up", "1")
    return result


@pytest.mark.slow
def test_a_rank_that_stalls_is_an_error_after_the_time_out() -> None:
    first, second = successes(run_ranks(check_stalled, 2))
    assert "time-out" in first[0]
    assert second[0]


def check_models(rank: int, world: int) -> str:
    model = sharded(60 if rank == 0 else 90)
    attach(model, "lossless")
    with pytest.raises(gradwire.ArgumentError, match="models differ") as caught:
        model(torch.ones(8, 60))
    return str(caught.value)


def test_ranks_whose_models_differ_are_told_where() -> None:
    for message in successes(run_ranks(check_models, 2)):
        assert "rank 0 has tensor 0 of shape (30, 60)" in message
        assert "rank 1 has tensor 0 of shape (45, 60)" in message


def check_raises(rank: int, world: int) -> Any:
    """An exception of ours that is no GradwireError."""
    model = sharded()
    attach(model, "lossless")

    def break_it(step: int) -> None:
        if (rank, step) == (BAD_RANK, BAD_STEP):
            patch.setattr(HostRoute, "_deliver", _raise)

    with pytest.MonkeyPatch.context() as patch:
        result = failing_step(model, rank, break_it)
    dist.barrier()
    return result


def _raise(*_: Any) -> None:
    raise ValueError("boom")


@pytest.mark.slow
def test_an_exception_on_one_rank_reaches_every_rank() -> None:
    for message, ended in successes(run_ranks(check_raises, 3)):
        assert "ValueError: boom" in message
        assert ended == BAD_STEP
