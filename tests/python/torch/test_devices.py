"""Every front end on a device that runs behind its host, with an NCCL-like group.

``accelerator.run`` fails on a race or a stray context. ``train`` returns the waits for the device
of all threads but the one whose job that is.
"""

import copy
import os
import threading
import time
from datetime import timedelta
from functools import partial
from unittest import mock

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import accelerator  # noqa: E402
import gradwire  # noqa: E402
from device_training import (  # noqa: E402
    CPU,
    STEADY,
    STEPS,
    Model,
    form_nodes,
    replicated,
    sgd,
    sharded,
    train,
)
from gradwire.torch import DiLoCo, GossipOptimizer, Rule, ShardedOptimizer, attach  # noqa: E402
from gradwire.torch._comm import link  # noqa: E402
from gradwire.torch._session import joining  # noqa: E402
from gradwire.torch._session.routes import staging  # noqa: E402
from gradwire.torch._session.routes.node_group import NodeGroup  # noqa: E402
from torch import distributed as dist  # noqa: E402

from testbed.accelerator import simulation  # noqa: E402

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

TOPK = "topk(keep=0.1,dense_below=0,defaults=plain)"
LOSSY = [TOPK, "dgc(keep=0.1,defaults=plain)", "qsgd", "powersgd(matrix_rank=2,delay=warn)"]
TWO_BY_TWO = [0, 0, 1, 1]


def begin(labels):
    """Returns a Gloo group for the same training on the CPU."""
    form_nodes(labels)
    if not accelerator.REAL:
        simulation.set_lag(kernel_s=2e-4, collective_s=2e-4)
    return dist.new_group(backend="gloo")


def run_ddp(device, spec, group=None, **options):
    model = replicated(device, group)
    optimizer = sgd(model)
    state = attach(model, spec, optimizer=optimizer, **options)
    weights, waits = train(model, optimizer)
    state.close()
    assert not waits, spec
    return weights, state.stats()


def ddp_with_one_rank_per_node(rank, world, device):
    gloo = begin(range(world))
    staging._LEAST_BLOCK = 512
    size = sum(p.nbytes for p in Model(CPU).parameters())
    for spec in ("lossless", "none", "bf16", "bf16+lossless", *LOSSY):
        weights, stats = run_ddp(device, spec)
        assert weights == run_ddp(CPU, spec, gloo)[0], spec
        assert (stats.sent_bytes == 0) == (spec in ("none", "bf16"))
        if not accelerator.REAL and spec not in LOSSY:  # for one session after another
            assert simulation.pinned_bytes() == 2**16 > size

    state, hook = gradwire.torch.hook("lossless")
    with pytest.raises(gradwire.ArgumentError, match=r"bucket 0 is torch\.strided on meta"):
        hook(state, MetaBucket())


class MetaBucket:
    def index(self):
        return 0

    def buffer(self):
        return torch.empty(10, device="meta")

    def parameters(self):
        return [self.buffer()]

    def is_last(self):
        return True


def test_ddp_gives_the_bits_of_the_cpu_without_a_wait():
    accelerator.run(ddp_with_one_rank_per_node, 2)


def host_ahead_of_the_device(rank, world, device):
    gloo = begin(range(world))
    for spec in LOSSY:
        optimizer = sgd(model := replicated(device))
        # This hook precedes those of gradwire, so the step's norms arrive during the next pass.
        optimizer.register_step_pre_hook(lambda *_: simulation.occupy(0.1))
        state = attach(model, spec, optimizer=optimizer)
        weights, waits = train(model, optimizer)
        state.close()
        assert not waits, (spec, waits)
        assert weights == run_ddp(CPU, spec, gloo)[0], spec


@accelerator.simulated_only
def test_a_pass_that_begins_before_the_device_has_ended_the_last_step_does_not_wait():
    accelerator.run(host_ahead_of_the_device, 2)


def inside_one_node(rank, world, device):
    expected, _ = train(replicated(CPU, begin([0, 0])))
    for spec in ("lossless", "bf16+lossless", "auto"):
        weights, stats = run_ddp(device, spec)
        assert (weights, stats.sent_bytes) == (expected, 0)
    assert run_ddp(device, "lossless", order="gloo")[1].sent_bytes > 0
    assert run_ddp(device, TOPK)[1].sent_bytes > 0


def test_lossless_stays_on_the_device_inside_one_node():
    accelerator.run(inside_one_node, 2)


def ddp_on_nodes(rank, world, device, labels):
    gloo = begin(labels)
    expected, _ = train(replicated(CPU, gloo))
    size = 4 * STEPS * sum(p.numel() for p in Model(CPU).parameters())
    rules = [Rule("layers.2.*", spec="none")]
    for spec, options in [("lossless", {}), ("lossless", {"rules": rules}), ("bf16+lossless", {})]:
        simulation.take_collectives()
        weights, stats = run_ddp(device, spec, **options)
        assert weights == expected
        assert stats.original_bytes == pytest.approx(size / 2, rel=0.01) or "bf16" in spec
        assert stats.sent_bytes == pytest.approx(stats.between_nodes.sent_bytes, rel=0.2)
        inside = {call.name for call in simulation.take_collectives() if call.ranks == 2}
        assert inside == {"_reduce_scatter_base_", "_allgather_base_"} or accelerator.REAL
    assert run_ddp(device, "lossless", order="rank")[0] == expected
    assert not [call for call in simulation.take_collectives() if call.ranks == 2]
    for spec in LOSSY:
        assert run_ddp(device, spec)[0] == run_ddp(CPU, spec, gloo, local_group="auto")[0], spec


@pytest.mark.parametrize("labels", [TWO_BY_TWO, [0, 1, 1, 0]])
@pytest.mark.exhaustive(except_for=["labels0"])
def test_a_node_reduces_on_the_device_and_its_ranks_exchange_a_share_each(labels):
    accelerator.run(ddp_on_nodes, 4, labels)


def checkpoints(rank, world, device):
    gloo = begin(TWO_BY_TWO)

    def halves(first, second):
        model = replicated(*first[:2])
        state = attach(model, TOPK, **first[2])
        train(model, steps=range(3))
        saved = copy.deepcopy((model.state_dict(), state.state_dict()))
        unbroken, _ = train(model, steps=range(3, 6))
        state.close()
        model = replicated(*second)
        model.load_state_dict(saved[0])
        state = attach(model, TOPK)
        state.load_state_dict(saved[1])
        assert train(model, steps=range(3, 6))[0] == unbroken
        state.close()
        return unbroken, saved[1]

    by_rank, _ = halves((device, None, {"order": "rank"}), (device, None))
    by_node, saved = halves((device, None, {}), (device, None))
    assert halves((device, None, {}), (CPU, gloo))[0] == by_node != by_rank
    states = [None] * world
    dist.all_gather_object(states, saved, gloo)
    with pytest.raises(gradwire.ArgumentError, match="nodes of 2 ranks, which 3 ranks do not fill"):
        gradwire.torch.merge_states(states, 0, 3)
    node, _ = dist.new_subgroups(2)
    state = attach(model := replicated(device, node), TOPK)
    state.load_state_dict(gradwire.torch.merge_states(states, rank % 2, 2))
    train(model, steps=range(1))


def test_a_checkpoint_resumes_with_the_layout_that_it_was_written_with():
    accelerator.run(checkpoints, 4)


def loops(rank, world, device):
    """Overflows, accumulation, bucket views and clipping, with a node's shares."""
    gloo = begin(TWO_BY_TWO)

    def run(device, group, **options):
        model = replicated(device, group, gradient_as_bucket_view=True)
        optimizer, scaler = sgd(model), torch.amp.GradScaler(device.type, init_scale=4.0)
        state = attach(model, TOPK, optimizer=optimizer, scaler=scaler, **options)
        for step in range(5):
            optimizer.zero_grad()
            for part in range(2):
                factor = torch.inf if (step, part, rank) == (2, 1, 3) else 1.0
                scaler.scale(model(step + part) * factor).backward()
            scaler.step(optimizer)
            scaler.update()
        state.close()
        assert scaler.get_scale() == 2.0
        return [p.tolist() for p in model.parameters()]

    assert run(device, None) == run(CPU, gloo, local_group="auto")

    optimizer = sgd(model := replicated(device))
    attach(model, TOPK, optimizer=optimizer)
    weights, waits = train(model, optimizer, max_norm=1.0)
    assert not waits
    moved = torch.cat([torch.tensor(weight).flatten() for weight in weights]).norm()
    assert 0 < moved <= 0.25 * STEPS


def test_shares_follow_overflows_accumulation_and_clipping():
    accelerator.run(loops, 4)


def failure(rank, world, device):
    begin(TWO_BY_TWO)
    model = replicated(device)
    state = attach(model, TOPK)
    train(model, steps=range(2))
    values = model.module.layers[0].values
    kept = values.clone()
    values.fill_(torch.nan if rank == 1 else 1.0)
    with pytest.raises(RuntimeError, match="of the gradient is"):
        model(0).backward()
    if rank == 3:
        state.close()
    else:
        state.reset()
        values.copy_(kept)
    with pytest.raises((gradwire.GradwireError, RuntimeError)):
        model(0).backward()


def test_a_failure_in_one_share_reaches_all_ranks():
    accelerator.run(failure, 4)


def abort_before_the_nodes_sum(rank, world, device):
    begin(TWO_BY_TWO)
    model = replicated(device)
    state = attach(model, TOPK)
    train(model, steps=range(2))
    dist.barrier()
    take = NodeGroup.take

    def abort_and_take(*arguments):
        state._session.abort(gradwire.TransportError("a peer has left"))
        return take(*arguments)

    with (
        mock.patch.object(NodeGroup, "take", abort_and_take),
        mock.patch.object(NodeGroup, "connect") as connect,
        pytest.raises(RuntimeError, match="a peer has left"),
    ):
        model(0).backward()
    connect.assert_not_called()


def test_an_aborted_rank_does_not_connect_its_node_again():
    accelerator.run(abort_before_the_nodes_sum, 4)


def fused_adam(rank, world, device):
    begin(range(world))
    results = []
    for is_bound, delay in [(True, "compensate"), (False, "compensate"), (True, "ignore")]:
        model = replicated(device)
        optimizer = torch.optim.AdamW(model.parameters(), fused=True)
        scaler = torch.amp.GradScaler(device.type)
        bound = {"optimizer": optimizer, "scaler": scaler} if is_bound else {}
        state = attach(model, f"topk(keep=0.1,dense_below=0,delay={delay},defaults=plain)", **bound)
        weights, waits = train(model, optimizer, range(8), scaler)
        state.close()
        assert not waits
        results.append(weights)
    assert results[0] == results[1] != results[2]


def test_a_grad_scaler_and_delay_compensation_do_not_wait_for_the_device():
    accelerator.run(fused_adam, 2)


def require_overlap(model, state):
    """The backward pass stops at its last layer until an exchange of this pass has ended."""
    seen = []

    def hold(gradient):
        deadline = time.monotonic() + 20
        while state.stats().between_nodes.sent_bytes == before and time.monotonic() < deadline:
            time.sleep(0.002)
        seen.append(state.stats().between_nodes.sent_bytes > before)

    first = getattr(model, "module", model).layers[0]
    first.register_forward_hook(lambda _, __, total: total.register_hook(hold) and None)
    before = state.stats().between_nodes.sent_bytes
    model(0).backward()
    assert seen == [True]


def overlap(rank, world, device):
    expected, _ = train(replicated(CPU, begin(TWO_BY_TWO)))
    for spec in ("lossless", TOPK):
        state = attach(model := replicated(device), spec)
        train(model)
        require_overlap(model, state)
        state.close()
    mesh = dist.init_device_mesh(device.type, (2, 2), mesh_dim_names=("replicate", "shard"))
    for spec in ("lossless", TOPK):
        state = attach(model := sharded(device, mesh), spec)
        weights, waits = train(model)
        assert not waits
        assert (weights == expected) == (spec == "lossless")
        require_overlap(model, state)
        state.close()


def test_ddp_and_hsdp_overlap_their_exchange_with_the_backward_pass():
    accelerator.run(overlap, 4)


def sharded_over_nodes(rank, world, device):
    gloo = begin([0, 1, 1, 0])
    expected, _ = train(replicated(CPU, gloo))
    mesh = dist.init_device_mesh(device.type, (world,))
    for options in ({}, {"gather": "delta"}, {"order": "rank"}):
        state = attach(model := sharded(device, mesh), "lossless", **options)
        assert train(model) == (expected, [])
        state.close()
        inside = [call for call in simulation.take_collectives() if call.ranks == 2]
        assert bool(inside) == ("order" not in options) or accelerator.REAL
    results = []
    for at in [(device, mesh), (CPU, dist.DeviceMesh.from_group(gloo, "cpu"))]:
        state = attach(model := sharded(*at), "qsgd")
        results.append(train(model))
        state.close()
    assert results[0] == results[1]
    assert any(call.ranks == 2 for call in simulation.take_collectives()) or accelerator.REAL


def test_fsdp2_shards_over_nodes():
    accelerator.run(sharded_over_nodes, 4)


def replicas_within_a_node(rank, world, device):
    expected, _ = train(replicated(CPU, begin(TWO_BY_TWO)))
    mesh = dist.init_device_mesh(device.type, (world, 1), mesh_dim_names=("replicate", "shard"))
    attach(model := sharded(device, mesh), "lossless")
    assert train(model)[0] == expected


def test_hsdp_sums_the_replicas_of_a_node_on_its_devices():
    accelerator.run(replicas_within_a_node, 4)


def feedback_by_node(rank, world, device):
    begin(TWO_BY_TWO)
    optimizer = sgd(model := sharded(device, dist.init_device_mesh(device.type, (world,))))
    attach(model, TOPK, optimizer=optimizer)
    assert train(model, optimizer) == (run_ddp(device, TOPK)[0], [])


def test_error_feedback_under_fsdp2_gives_the_bits_of_ddp_without_a_wait():
    accelerator.run(feedback_by_node, 4)


def discovered_scaler(rank, world, device):
    begin(range(world))
    mesh = dist.init_device_mesh(device.type, (world,))
    for spec in (TOPK, "qsgd"):
        results = []
        for is_bound in (True, False):
            optimizer = sgd(model := sharded(device, mesh))
            scaler = torch.amp.GradScaler(device.type, init_scale=4.0, growth_interval=2)
            given = {"optimizer": optimizer, "scaler": scaler} if is_bound else {}
            state = attach(model, spec, **given)
            results.append(train(model, optimizer, scaler=scaler)[0])
            state.close()
        assert results[0] == results[1], spec


def test_fsdp2_reads_the_scale_of_a_scaler_that_was_not_passed_without_a_race():
    accelerator.run(discovered_scaler, 2)


def optimizers(rank, world, device):
    gloo = begin(range(world))

    def zero(model, group, spec="lossless"):
        parameters = model.parameters()
        return ShardedOptimizer(torch.optim.SGD, parameters, lr=0.25, group=group, spec=spec)

    def diloco(model, group, spec="lossless"):
        return DiLoCo(model, sgd(model), spec=spec, sync_every=STEPS + 1, group=group)

    def gossip(model, group):
        return GossipOptimizer(sgd(model), group=group)

    def narrow_gossip(model, group):
        return gossip(model.bfloat16(), group)

    for make in (
        narrow_gossip,
        zero,
        partial(zero, spec=TOPK),
        diloco,
        partial(diloco, spec=TOPK),
        gossip,
    ):
        results = []
        for place, group in ((CPU, gloo), (device, None)):
            optimizer = make(model := Model(place), group)
            _, waits = train(model, optimizer)
            if isinstance(optimizer, ShardedOptimizer):  # It must ask if gradients were edited.
                asks = [wait for wait in waits if "_lossy/readback.py" in wait.place]
                assert len(asks) <= STEPS
                waits = [w for w in waits if w not in asks and "zero/overlap.py" not in w.place]
            if isinstance(optimizer, DiLoCo):  # It must ask if weights were written.
                asks = [wait for wait in waits if "_lossy/readback.py" in wait.place]
                assert len(asks) <= STEPS - STEADY
                waits = [wait for wait in waits if wait not in asks]
            assert not waits
            results.append(train(model, optimizer)[0])
            optimizer.close()
        assert results[0] == results[1]


def test_the_optimizers_give_the_bits_of_the_cpu():
    accelerator.run(optimizers, 2)


def policies(rank, world, device):
    """Gloo seems slow, and in one step the device is seconds behind the host."""
    begin(TWO_BY_TWO)
    joining.measure_link = lambda *_: link.Link(1e6, level_0_s=1e-9)
    state = attach(model := replicated(device), "auto")
    tuner, noted, is_checked = state._session._context.tuner, [], False
    tuner.note_bucket = lambda *times, note=tuner.note_bucket: (
        noted.append(times[1]),
        note(*times),
    )
    # With these made-up step times compression seems worth a trial, whatever the machine's load.
    tuner._take_times = lambda: (1000, 700, 700, 70)
    for step in range(16):
        is_timed = tuner.is_measuring and not (tuner.spec.method or tuner.wants_gradients)
        if is_timed and step >= STEADY and not is_checked:
            noted.clear()
            simulation.occupy(4.0)
            assert not train(model, steps=[step])[1]
            assert 0 < sum(noted) < 2.0
            is_checked = True
        else:
            train(model, steps=[step])
        assert step or not state.stats().sent_bytes
    assert is_checked
    assert state.stats().sent_bytes
    state.close()

    state = attach(model := replicated(device), "adaptive")
    for parameter in model.parameters():
        parameter.register_hook(lambda _: simulation.occupy(0.01))
    assert not train(model, steps=range(12))[1]


@accelerator.simulated_only
def test_policies_do_not_take_device_time_for_network_time():
    accelerator.run(policies, 4)


def policy_without_compression(rank, world, device):
    """In steps 4 and 5, auto leaves all buckets to the device's group."""
    begin(range(world))
    state = attach(model := replicated(device), "auto(method=topk(dense_below=0))")
    assert not train(model, steps=range(5))[1]
    assert state.stats().plain_bytes
    next(model.parameters()).register_hook(lambda gradient: gradient / rank)
    with pytest.raises(RuntimeError, match="a rank's gradient is not finite"):
        train(model, steps=[5])


def test_a_policy_checks_the_means_of_the_devices_group_without_a_wait():
    accelerator.run(policy_without_compression, 2)


def sharded_auto(rank, world, device):
    expected, _ = train(replicated(CPU, begin(range(world))), steps=range(12))
    attach(model := sharded(device, dist.init_device_mesh(device.type, (world,))), "auto")
    weights, waits = train(model, steps=range(12))
    assert weights == expected
    assert not [wait for wait in waits if wait.cause == "synchronize"]


def test_auto_times_a_sharded_model_without_synchronizing_the_device():
    accelerator.run(sharded_auto, 2)


def threads(rank, world, device):
    gloo = begin(range(world))
    os.environ.pop("LOCAL_WORLD_SIZE", None)
    gradwire._core.usable_cores = lambda ranks=1: 12 // ranks
    torch.get_num_threads = lambda: 6  # as Lightning sets it
    return [attach(replicated(*at), "lossless").options.threads for at in [(device,), (CPU, gloo)]]


def test_a_rank_on_a_device_codes_on_its_share_of_the_cores():
    assert accelerator.run(threads, 2) == [[6, 1]] * 2


def collectives(group, device):
    rank, world = group.rank(), group.size()
    found = []
    for length in (10, 40_000):
        x = (torch.randn(length, generator=torch.Generator().manual_seed(rank)) + 1).to(device)
        total, spread, later, got = x * 1, x * 1, x * 1, torch.empty_like(x)
        shard, swapped = x.new_empty(length // world), torch.empty_like(x)
        whole, parts = x.new_empty(world * length), [torch.empty_like(x) for _ in range(world)]
        simulation.take_waits()
        works = [
            dist.all_reduce(total, group=group, async_op=True),
            dist.reduce_scatter_single(shard, x * 2, group=group, async_op=True),
            dist.all_gather_single(whole, x * 3, group=group, async_op=True),
            dist.all_gather(parts, x * 4, group=group, async_op=True),
            dist.broadcast(spread, 1, group=group, async_op=True),
            dist.all_to_all_single(swapped, x * 5, group=group, async_op=True),
        ]
        for work in works:
            work.wait()
        dist.all_reduce(later, group=group, async_op=True).get_future().wait()
        assert not [wait for wait in simulation.take_waits() if wait.thread == "MainThread"]
        for work in [dist.isend(x, 1 - rank, group), dist.irecv(got, 1 - rank, group)]:
            work.wait()
        found += [t.tolist() for t in (total, shard, whole, *parts, spread, swapped, later, got)]
    return found


def backend(rank, world, device):
    expected = collectives(begin(range(world)), CPU)
    gradwire.torch.register_backend()
    group = dist.new_group(backend="gradwire")  # beside a default group with a bound device
    assert collectives(group, device) == expected
    assert 0 < gradwire.torch.stats(group).size_fraction < 1
    assert train(replicated(device, group))[0] == train(replicated(device))[0]
    dist.barrier(group)


def test_the_backend_takes_device_tensors():
    accelerator.run(backend, 2)


def backend_meshes(rank, world, device):
    from torch.distributed import _functional_collectives as functional
    from torch.distributed.tensor import DTensor, Shard

    store = dist.PrefixStore("backend", dist.distributed_c10d._get_default_store())
    dist.barrier()
    dist.destroy_process_group()
    gradwire.torch.register_backend()
    dist.init_process_group("gradwire", store=store, rank=rank, world_size=world, device_id=device)
    mesh = dist.init_device_mesh(device.type, (1, world), mesh_dim_names=("one", "all"))["all"]
    group, own = mesh.get_group(), torch.full([3], rank + 1.0).to(device)
    assert DTensor.from_local(own, mesh, [Shard(0)]).full_tensor().tolist() == [1] * 3 + [2] * 3
    sums = functional.all_reduce_coalesced([own, own * 2], "sum", group)
    assert [total.tolist() for total in sums] == [[3] * 3, [6] * 3]
    assert gradwire.torch.stats(group).plain_bytes
    with pytest.raises(gradwire.ArgumentError, match="cannot be split"):
        group.split_group([0])


def test_meshes_inherit_the_backend_and_gather_small_device_tensors():
    accelerator.run(backend_meshes, 2)


def node_group(rank, world, device):
    begin(TWO_BY_TWO)
    group = dist.new_group(timeout=timedelta(seconds=100))
    model = replicated(device, group)
    simulation.take_collectives()
    state = attach(model, "auto")
    assert [call for call in simulation.take_collectives() if call.ranks == 2]
    state.close()

    state = attach(model, "lossless")
    group.set_timeout(timedelta(seconds=150))
    train(model, steps=range(1))
    shares = state._session._connected.shares.node
    assert shares._backend.options._timeout == timedelta(seconds=150)
    dist.barrier()
    shares._backend = backend = mock.Mock()
    backend.shutdown.side_effect = threading.Event().wait  # It waits for the node's other rank.
    try:
        raise KeyboardInterrupt
    except KeyboardInterrupt:
        with mock.patch(f"{NodeGroup.__module__}._SHUTDOWN_S", 0.1):
            state.close()
    assert (shares._backend, backend.abort.call_count) == (None, 0)


@accelerator.simulated_only
def test_the_group_of_a_node_is_made_in_attach_follows_the_time_out_and_can_be_left_alone():
    accelerator.run(node_group, 4)


def two_devices(rank, world, device):
    simulation.set_lag(kernel_s=1e-2)
    other, stage = torch.device(device.type, 0), staging.Staging(lambda job: job())
    for place in (device, other):
        tensor = torch.ones(100, device=place)
        host, copied = stage.fetch(tensor, slice(None))
        if place == device:
            copied.synchronize()
            stage.give_back(host, slice(None), tensor)
    assert not [fault for fault in simulation.take_faults() if "a context on" not in fault]


@accelerator.simulated_only
def test_a_device_does_not_overwrite_pinned_memory_that_another_still_reads():
    accelerator.run(two_devices, 1)


def capture(rank, world, device):
    attach(model := replicated(device), "blockwise")
    getattr(torch, device.type).is_current_stream_capturing = lambda: True
    with pytest.raises(gradwire.ArgumentError, match="cannot be captured"):
        model(0).backward()


def test_blockwise_refuses_to_be_captured_in_a_graph():
    accelerator.run(capture, 2)
