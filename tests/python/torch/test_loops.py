"""One line more never trains worse or sends more in silence; ``tests/loops.py`` runs more seeds."""

import copy
import io
import unittest
from pathlib import Path

import pytest
import reacting_loops
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gradwire.torch import Rule, attach
from gradwire.torch._loop import passes
from gradwire.torch._session import state_dict
from loops import faults_of
from ranks import run_ranks, successes
from torch import nn
from torch.distributed._state_dict_utils import _copy_state_dict, _create_cpu_state_dict
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

TOPK = "topk(keep=0.02,values=f32)"


@pytest.mark.slow
def test_random_loops_reach_the_weights_of_plain_pytorch():
    # Seed 117 saves while a pass is set aside, and 387 zeroes one layer's gradient in a spike.
    assert faults_of([*range(5), 117, 387]) == []


@pytest.mark.slow
def test_random_loops_that_react_to_their_gradients_keep_training_and_lose_none_in_silence():
    # Seeds 1075 and 1231 save a sharded state after a step with zeros, the latter for a spike.
    assert faults_of([*range(2), 1075, 1231], reacting_loops.on_gloo) == []


@pytest.mark.exhaustive
def test_random_loops_of_further_seeds_have_no_fault():
    assert faults_of([*range(5, 16)]) == []
    assert faults_of([*range(2, 8)], reacting_loops.on_gloo) == []


class Given(nn.Module):
    """Parameters whose gradients are seeded noise."""

    def __init__(self, *shapes, dtype=torch.float32):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape, dtype=dtype) for shape in shapes)

    def forward(self, step, factor=1.0):
        random = torch.Generator().manual_seed(9 * step + dist.get_rank())
        slopes = (torch.randn(w.shape, generator=random).to(w) for w in self.weights)
        return factor * sum((w * g).sum() for w, g in zip(self.weights, slopes, strict=True))


def sharded(module):
    return fully_shard(module, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))


def start(wrap, spec, *shapes, momentum=0.0, dtype=torch.float32, **options):
    model = wrap(Given(*shapes, dtype=dtype))
    optimizer = torch.optim.SGD(model.parameters(), 0.125, momentum)
    return model, optimizer, spec and attach(model, spec, optimizer=optimizer, **options)


def train(model, optimizer, steps, factor=1.0):
    for step in steps:
        model(step, factor).backward()
        optimizer.step()
        optimizer.zero_grad()
    return [getattr(p, "full_tensor", p.detach)().detach().clone() for p in model.parameters()]


def logged():
    """Only rank 0 logs a method's warnings."""
    case = unittest.TestCase()
    return (case.assertNoLogs if dist.get_rank() else case.assertLogs)("gradwire", "WARNING")


def check_repeated_discards(rank, world):
    passes._CHEAP_COPIES = (
        0,
        0,
    )  # As in a large model, only discards make it keep a copy of the state.
    model, optimizer, state = start(DistributedDataParallel, TOPK, (64, 64))
    with logged() as logs:
        for step in range(12):
            model(100 + step, 1e6).backward()
            optimizer.zero_grad()
            train(model, optimizer, [step])
    assert rank or ["clears gradients that no optimizer" in line for line in logs.output] == [True]
    state.set_keep(1.0)
    expected = train(*start(DistributedDataParallel, None, (64, 64))[:2], range(12))
    torch.testing.assert_close(train(model, optimizer, [0], 0.0), expected)


def test_passes_that_are_taken_back_step_after_step_are_reported_once():
    successes(run_ranks(check_repeated_discards, 2))


def update_by_hand(model, steps, factor=1.0):
    for step in steps:
        model(step, factor).backward()
        with torch.no_grad():
            for weight in model.parameters():
                weight.sub_(weight.grad, alpha=0.125)
        model.zero_grad()
    return [weight.detach().clone() for weight in model.parameters()]


def check_updates_by_hand(rank, world):
    model, optimizer, state = start(DistributedDataParallel, TOPK, (64, 64))
    train(model, optimizer, range(2))
    with logged() as logs:
        update_by_hand(model, range(12))
    assert rank or ["by hand, put them into no optimizer" in line for line in logs.output] == [True]

    state.close()
    model = DistributedDataParallel(model.module)
    plain = DistributedDataParallel(copy.deepcopy(model.module))
    state = attach(model, TOPK)
    update_by_hand(model, range(12))
    state.set_keep(1.0)  # This delivers the residuals.
    torch.testing.assert_close(update_by_hand(model, [0], 0.0), update_by_hand(plain, range(12)))


def test_updates_by_hand_after_an_optimizer_get_advice_and_count_once_attached_anew():
    successes(run_ranks(check_updates_by_hand, 2))


def check_new_momentum(rank, world):
    spec, found = "dgc(keep=1,mask=false,values=f32,exact=true,defaults=plain)", []
    for own in (spec, None):
        model, optimizer, _ = start(DistributedDataParallel, own, (64, 64), momentum=0.5)
        train(model, optimizer, range(3))
        optimizer = torch.optim.SGD(model.parameters(), 0.125)
        (before,) = train(model, optimizer, range(3, 5))
        found.append(train(model, optimizer, range(5, 7))[0] - before)
    torch.testing.assert_close(*found)


def test_dgc_gives_up_the_momentum_of_an_optimizer_that_was_replaced():
    successes(run_ranks(check_new_momentum, 2))


def gradient_bytes(wrap, spec, *shapes, **options):
    options |= {"dtype": torch.bfloat16, "nodes": list(range(dist.get_world_size()))}
    model, optimizer, state = start(wrap, spec, *shapes, **options)
    train(model, optimizer, range(2))
    state.close()
    dist.all_reduce(
        sent := torch.tensor(state.stats().sent_bytes - state.stats().all_gather.sent_bytes)
    )
    return int(sent)


def check_uncompressed(rank, world):
    shapes, exempt = [(256, 256), (64, 64)], [Rule("weights.0", spec="lossless")]
    for wrap in (DistributedDataParallel, sharded):
        limit = 1.05 * gradient_bytes(wrap, "lossless", *shapes)
        for spec in ("topk", "powersgd", "dgc(warmup=0)", "sign(way=gather)"):
            found = gradient_bytes(wrap, spec, *shapes, rules=exempt, momentum=0.9)
            assert found < limit, (wrap, spec, found / limit)
        assert gradient_bytes(wrap, "powersgd(start=2)", *shapes) < limit, wrap


@pytest.mark.slow
def test_a_tensor_that_is_left_uncompressed_costs_what_it_does_under_lossless():
    successes(run_ranks(check_uncompressed, 4))


def check_thin_and_stacked(rank, world):
    for shapes in ([(8, 512), (512, 8)], [(16, 512), (512, 16)]):
        with logged() as logs:
            gradient_bytes(sharded, "powersgd", *shapes)
        assert rank or "compresses little of this model" in logs.output[0]
        assert rank or "Use 'qsgd'" in logs.output[0]
        with unittest.TestCase().assertNoLogs("gradwire", "WARNING"):
            quantized = gradient_bytes(sharded, "qsgd", *shapes)
        assert quantized < gradient_bytes(sharded, "lossless", *shapes) / 2

    # Each expert's gradient has rank 1, so its own factors restore it.
    left, right = torch.randn(8, 128, 1), torch.randn(8, 1, 64)
    model = Given((8, 128, 64))
    model.forward = lambda: (model.weights[0] * (left @ right)).sum()
    state = attach(wrapped := DistributedDataParallel(model), "powersgd")
    wrapped().backward()
    torch.testing.assert_close(model.weights[0].grad, left @ right, rtol=0, atol=1e-4)
    assert state.stats().lossy.value_bytes == 8 * 4 * (128 + 64) * 4


@pytest.mark.slow
def test_thin_adapters_get_a_warning_and_stacked_experts_their_own_factors():
    successes(run_ranks(check_thin_and_stacked, 2))


def check_one_file(rank, world):
    for wrap in (DistributedDataParallel, sharded):
        model, optimizer, state = start(wrap, "qsgd", (64, 64))
        train(model, optimizer, range(2))
        torch.save(state.state_dict(), file := io.BytesIO())
        dist.broadcast_object_list(first := [file.getvalue()], 0)
        optimizer.zero_grad()
        resumed, _, later = start(wrap, "qsgd", (64, 64))
        later.load_state_dict(torch.load(io.BytesIO(first[0]), weights_only=True))
        for one in (model, resumed):
            one(2).backward()
        assert torch.equal(*(next(one.parameters()).grad for one in (model, resumed)))


@pytest.mark.slow
def test_a_method_without_state_resumes_from_the_first_ranks_file():
    successes(run_ranks(check_one_file, 2))


def check_staging(rank, world, folder):
    state_dict.SLOTS = 4  # for speed
    for wrap in (DistributedDataParallel, sharded):
        for spec in ("lossless", "auto", "dgc", "powersgd", "lgc(learn=2)"):
            model, optimizer, state = start(wrap, spec, (96, 96), (96,), momentum=0.9)
            staged = _create_cpu_state_dict(state.state_dict())
            dcp.save({"gradwire": state}, checkpoint_id=folder)
            train(model, optimizer, range(2))
            _copy_state_dict(state.state_dict(), staged, type_check=False)
            dcp.load({"gradwire": state}, checkpoint_id=folder)
            assert state.stats().steps == 0
            state.close()


@pytest.mark.slow
def test_a_state_of_any_step_fits_the_buffers_and_checkpoints_of_another(tmp_path):
    successes(run_ranks(check_staging, 2, tmp_path))


def check_older_keys(rank, world, folder):
    """Releases up to 0.6 saved only the keys of their own spec."""
    for wrap in (DistributedDataParallel, sharded):
        model, optimizer, state = start(wrap, "lossless", (64, 64))
        train(model, optimizer, range(2))
        kept = ["version", "spec", "order", "stats", *["choice"] * (wrap is not sharded)]
        saved = copy.deepcopy({key: state.state_dict()[key] for key in kept})
        del saved["stats"]["groups"], saved["stats"]["between_nodes"]
        dcp.save({"gradwire": saved}, checkpoint_id=folder)
        later = start(wrap, "lossless", (64, 64))[2]
        dcp.load({"gradwire": later}, checkpoint_id=folder)
        assert later.stats().steps == 2


@pytest.mark.slow
def test_a_checkpoint_without_the_keys_of_other_specs_loads(tmp_path):
    successes(run_ranks(check_older_keys, 2, tmp_path))


def check_released_stacks(rank, world):
    """0.6.0 sent the first stack losslessly, and factored the second as one matrix."""
    saved = torch.load(Path(__file__).parents[2] / "compatibility/0.6.0/powersgd-stacks.pt")
    model, optimizer, state = start(DistributedDataParallel, "powersgd", (4, 32, 32), (16, 32, 32))
    state.load_state_dict(saved["state"])
    first, second = train(model, optimizer, range(40), 0.0)
    assert not first.any()
    torch.testing.assert_close(second, -0.125 * saved["residual"].float(), rtol=0, atol=1e-3)


def test_the_residuals_of_stacks_that_were_one_matrix_are_delivered():
    successes(run_ranks(check_released_stacks, 1))
