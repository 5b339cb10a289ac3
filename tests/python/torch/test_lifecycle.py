"""Connecting, closing and disabling a hook; none of it may hang or leave anything behind."""

import gc
import os
import signal
import time
from datetime import timedelta
from pathlib import Path

import gradwire
import pytest
import torch
import torch.distributed as dist
from faults import disconnect, on_segment, peers_of, set_timeout
from gradwire.torch import HookState, attach, hook
from ranks import run_ranks, successes
from torch.nn.parallel import DistributedDataParallel


def make_model():
    torch.manual_seed(0)
    return DistributedDataParallel(torch.nn.Linear(40, 40))


def gradient(model, rank):
    model.zero_grad()
    model(torch.full((40,), rank + 0.3, device="cpu")).pow(2).sum().backward()
    return model.module.weight.grad.numpy().tobytes()


def resources():
    return {path for kind in ("fd", "task") for path in Path("/proc/self", kind).iterdir()}


def assert_released(before, collect=False):
    deadline = time.monotonic() + 60  # a joined thread stays listed until the kernel has reaped it
    while len(resources()) > len(before) and time.monotonic() < deadline:
        time.sleep(0.05)
        if collect:  # the communication thread may hold the state a little longer
            gc.collect()
    assert len(resources()) <= len(before), resources() - before


def check_release(rank, world):
    gradient(make_model(), rank)
    before = resources()
    for spec in ("lossless", "none", "topk"):
        model = make_model()
        state = attach(model, spec, threads=1)
        gradient(model, rank)
        assert len(resources()) > len(before)
        state.close()
        state.close()
        assert_released(before)
        assert state.state_dict()["spec"] == spec
        with pytest.raises(RuntimeError, match="has been closed"):
            gradient(model, rank)
    with pytest.raises(gradwire.ArgumentError, match="ranks differ"):
        hook(["lossless", "none"][rank])
    assert_released(before)
    model = make_model()
    attach(model, "lossless", threads=1)
    gradient(model, rank)
    del model
    gc.collect()
    gc.collect()  # the first collection frees the reducer, which holds the state
    assert_released(before, collect=True)


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="counts threads through /proc")
def test_closing_or_dropping_a_hook_releases_threads_and_sockets():
    successes(run_ranks(check_release, 2))


def check_dropped_fsdp2(rank, world):
    from torch.distributed.fsdp import fully_shard

    def train(spec):
        fully_shard(model := torch.nn.Linear(40, 40))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        attach(model, spec, optimizer=optimizer).on_step(lambda _: model.training)
        model(torch.ones(2, 40)).sum().backward()
        optimizer.step()
        dist.barrier()

    gradient(make_model(), rank)  # A CUDA build starts autograd's threads in the first pass.
    before = resources()
    for spec in ("lossless", "qsgd"):
        train(spec)
        assert_released(before, collect=True)


@pytest.mark.slow
@pytest.mark.skipif(not Path("/proc/self/task").exists(), reason="counts threads through /proc")
def test_dropping_a_sharded_model_releases_threads_and_sockets():
    successes(run_ranks(check_dropped_fsdp2, 2))


def check_missing_rank(rank, world):
    if rank == 0:
        with pytest.raises(gradwire.TransportError, match=r"rank 1 did not join within 0\.2 s"):
            hook("lossless", timeout=0.2)


def test_a_rank_that_never_attaches_is_named():
    successes(run_ranks(check_missing_rank, 2))


def check_lost_send(rank, world):
    model = DistributedDataParallel(torch.nn.Linear(2000, 2000))  # This exceeds the window.
    state = attach(model, "lossless")
    for _ in range(2):
        model(torch.randn(8, 2000)).square().sum().backward()
    dist.barrier()
    if rank == 1:
        on_segment(pytest.MonkeyPatch(), lambda *_: disconnect(state))
    with pytest.raises(RuntimeError, match=r"[Cc]onnection|closure") as caught:
        model(torch.randn(8, 2000)).square().sum().backward()
    assert "no progress" not in str(caught.value)


@pytest.mark.slow
def test_a_connection_that_closes_during_a_message_is_noticed_before_the_time_out():
    successes(run_ranks(check_lost_send, 2))


def check_stalled_store(rank, world):
    model = make_model()
    state = attach(model, "lossless")
    for _ in range(2):
        gradient(model, rank)
    host = [os.getpid()]
    dist.broadcast_object_list(host)
    if rank == 1:
        set_timeout(state, 0.2)
        os.kill(host[0], signal.SIGSTOP)
        try:
            with pytest.raises(RuntimeError, match="no progress for"):
                gradient(model, rank)
        finally:
            os.kill(host[0], signal.SIGCONT)
    dist.barrier()


@pytest.mark.slow
def test_a_stalled_rank_that_hosts_the_store_is_an_error_on_the_others():
    successes(run_ranks(check_stalled_store, 2))


def check_users_backend(rank, world):
    expected, calls, all_reduce = gradient(make_model(), rank), [], dist.all_reduce

    def spy(tensor, **options):
        calls.append(options["group"])
        return all_reduce(tensor, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dist, "all_reduce", spy)
        for spec in ("none", "auto"):
            model = make_model()
            attach(model, spec)
            assert gradient(model, rank) == expected
    assert calls == [dist.group.WORLD] * 2
    without_cpu = dist.new_group(backend="cuda:gloo", timeout=timedelta(seconds=123))
    state, _ = hook("lossless", group=without_cpu)
    assert peers_of(state).timeout == timedelta(seconds=123)
    model = make_model()
    with torch.device("meta"):  # host buffers do not follow the default device
        attach(model, "lossless")
        assert gradient(model, rank) == expected


@pytest.mark.slow
def test_plain_steps_and_time_outs_are_those_of_the_users_group():
    successes(run_ranks(check_users_backend, 2))


def check_disabled(rank, world):
    expected = gradient(make_model(), rank)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRADWIRE_DISABLE", "1")
        patch.setattr(dist, "ProcessGroupGloo", None)
        attached, hooked = make_model(), make_model()
        pair = hook("topk", model=hooked)
        hooked.register_comm_hook(*pair)
        for model, state in ((attached, attach(attached, "dgc")), (hooked, pair[0])):
            state.set_keep(0.5)
            state.set_learning_rate_ratio(2.0)
            state.set_network(state.network)
            assert gradient(model, rank) == expected
            state.load_state_dict(state.state_dict())
            assert (state.stats().steps, state.stats().plain_bytes) == (1, 4 * 40 * 41)
            assert isinstance(state, HookState)
            state.reset()
            state.close()
        assert not attached._get_ddp_logging_data().get("comm_hook")
        if rank == 0:
            hook("lossless")
    if rank == 1:
        with pytest.raises(gradwire.ArgumentError, match="GRADWIRE_DISABLE is set on rank 0"):
            hook("lossless")


def test_disabled_scripts_run_without_a_hook_or_a_gloo_group():
    successes(run_ranks(check_disabled, 2))
