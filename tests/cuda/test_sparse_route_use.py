"""When dgc runs on the device, what that costs, and how it fails."""

import os
import types
from unittest import mock

import gradwire
import pytest
import torch
import torch.distributed as dist
from cuda_ranks import bits, join, run
from device_training import replicated, sgd, sharded
from gradwire import _core
from gradwire.torch import Rule, attach
from gradwire.torch._session.supervisor import Supervisor
from reference import sparse_message
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from testbed.cuda import controls


def step(model, number=0, gain=1):
    model.zero_grad()
    (model(number) * gain).backward()


def route_of(model, spec, **options):
    try:
        state = attach(model, spec, **options)
    except gradwire.ArgumentError as error:
        return "error", str(error)
    step(model)
    state.close()
    return state.stats().route, state.stats().why_not_device


def routes_of_options(rank, world):
    device = join(1)
    found = [
        route_of(replicated(device), spec, **options)
        for spec, options in [
            ("dgc", {}),
            ("lossless", {"rules": [Rule("layers.0.*", spec="topk")]}),
            ("dgc", {"nodes": [0, 0, 1]}),
            ("qsgd", {}),
            ("dgc(start=2)", {}),
            ("dgc", {"state": "host"}),
            ("dgc", {"nodes": [0, 0, 1], "local_group": "auto"}),
            ("qsgd", {"state": "device"}),
            ("lossless", {"state": "device"}),
            ("dgc", {"state": "gpu"}),
        ]
    ]
    found.append(route_of(sharded(device, dist.init_device_mesh("cuda", (world,))), "dgc"))
    small = types.SimpleNamespace(total_memory=10**6 if rank == 1 else 10**10)
    with mock.patch.object(torch.cuda, "get_device_properties", return_value=small):
        return found + [route_of(replicated(device), "dgc", state=s) for s in (None, "device")]


def test_stats_name_the_route_and_why_it_is_not_the_device():
    assert run(routes_of_options, 3) == 3 * [
        [
            *3 * [("device", "")],
            ("host", "the kernels do not run the spec 'qsgd'"),
            ("host", "the kernels do not run the spec 'dgc(start=2)'"),
            ("host", "an option asks for gradwire's exchange on the host"),
            ("host", "the nodes have different numbers of ranks"),
            ("error", "state='device': the kernels do not run the spec 'qsgd'"),
            ("error", "state='device' is for dgc and topk, not for 'lossless'; omit it"),
            ("error", "state must be one of host, device, got 'gpu'"),
            ("host", "only DDP and HSDP run a lossy method on the device"),
            (
                "host",
                "the state would take more than a tenth of a GPU's memory; state='device' "
                "allows that",
            ),
            ("device", ""),
        ]
    ]


def costs_of_a_steady_step(rank, world, per_host, spec):
    """One of its tensors has a spike."""
    device = join(per_host)
    torch.manual_seed(0)
    layers = nn.Sequential(*(nn.Linear(64, 64) for _ in range(24)))
    model = DistributedDataParallel(layers.to(device), bucket_cap_mb=0.15)
    optimizer = torch.optim.SGD(model.parameters(), 0.0, momentum=0.9)
    state, x = attach(model, spec), torch.randn(8, 64, device=device) * (rank + 1)
    for _ in range(5):
        model(x).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    layers[23].weight.register_hook(lambda gradient: 10 * gradient)
    loss = model(x).square().sum()
    # The loop's own samples of weights and gradients are no part of the route.
    passes = state._lossy.passes
    passes.look_at_weights = passes.after_pass = lambda *_: None
    before, buckets = controls.counts(), state.stats().buckets
    with mock.patch.object(
        Supervisor, "await_event", autospec=True, side_effect=Supervisor.await_event
    ) as waits:
        loss.backward()
    after, buckets = controls.counts(), state.stats().buckets - buckets
    assert buckets > 2
    return (
        after.bytes_to_host - before.bytes_to_host,
        waits.call_count + after.spinning_waits - before.spinning_waits,
        (after.own_kernels - before.own_kernels) / buckets,
    )


@pytest.mark.parametrize(
    ("world", "per_host", "spec", "launches"),
    [(4, 2, "dgc", 9), (3, 1, "dgc(defaults=plain)", 14)],
)
def test_a_step_copies_nothing_to_the_host_and_waits_once(world, per_host, spec, launches):
    for copied, waits, found in run(costs_of_a_steady_step, world, per_host, spec):
        assert (copied, waits) == (0, 1)
        assert 7 < found <= launches


def meet_a_nan(rank, world, per_host):
    device, results = join(per_host), []
    for place in ("device", "host"):
        model = replicated(device)
        state, optimizer = attach(model, "dgc(exact=true)", state=place), sgd(model)
        for number in range(5):
            if number == 2:
                with pytest.raises(RuntimeError, match=r"layers\.\d\.weight: .*set_loss_scale"):
                    step(model, number, torch.nan if rank == 1 else 1)
                state.reset()
                continue
            step(model, number)
            optimizer.step()
        results.append(bits(model.parameters()))
        state.close()
    return results[0] == results[1]


@pytest.mark.parametrize(("world", "per_host"), [(2, 1), (4, 2)])
def test_a_nan_fails_its_step_on_all_ranks_and_training_goes_on(world, per_host):
    assert all(run(meet_a_nan, world, per_host))


def meet_a_nan_in_a_hybrid_model(rank, world):
    device = join(2)
    mesh = dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))
    attach(model := sharded(device, mesh), "dgc")
    step(model)
    with pytest.raises(gradwire.GradwireError, match="the gradient is not finite"):
        step(model, 1, torch.nan if rank == 1 else 1)


def test_a_nan_ends_a_hybrid_model_on_all_ranks():
    run(meet_a_nan_in_a_hybrid_model, 4)


def train_on_a_full_device(rank, world):
    """From the fourth step on, there is no memory for a further copy of the state."""
    device, results = join(1), []
    for is_full in (False, True):
        model = replicated(device)
        with mock.patch.object(_core, "RESERVE_BYTES", 8):
            state, optimizer = attach(model, "dgc"), sgd(model)
        for number in range(7):
            if is_full and number == 3:
                os.environ["CUDA_ON_CPU_POOL_BYTES"] = str(controls.counts().pool_bytes)
            before = controls.counts().bytes_to_host
            step(model, number, 50 if number == 4 else 1)
            copied = controls.counts().bytes_to_host - before
            results += [copied] * (number == 4)
            nn.utils.clip_grad_norm_(model.parameters(), 100)
            optimizer.step()
        results.append(bits(model.parameters()))
        state.close()
    return results[2] - results[0] > 4 * 10**4, results[1] == results[3]


def test_a_spike_on_a_full_device_is_copied_to_the_host():
    assert run(train_on_a_full_device, 2) == [(True, True)] * 2


def count_bytes(rank, world):
    device, found = join(2), []
    for place in ("device", "host"):
        rules = [Rule("layers.3.*", spec="topk")]
        state = attach(model := replicated(device), "dgc(exact=true)", rules, state=place)
        step(model)
        stats = state.stats()
        originals = {label: group.original_bytes for label, group in stats.groups.items()}
        found.append((originals, stats.lossy.elements, stats.lossy.selected))
        assert 0 < stats.between_nodes.sent_bytes < stats.between_nodes.ring_bytes
        state.close()
    assert found[0] == found[1]


def test_the_statistics_count_what_the_hosts_do():
    run(count_bytes, 4)


@pytest.mark.parametrize("values", ["f32", "bf16", "f16", "int8", "int4"])
@pytest.mark.parametrize("keep", [1, 0.3, 0.004, 0.0001])
def test_the_reference_decoder_reads_a_message(values, keep):
    spec = f"topk(keep={keep},min_count=0,values={values},dense_vectors=false)"
    sizes, stream = (70001, 33), torch.cuda.current_stream().cuda_stream
    state = _core.LossyState(spec, 0, 1)
    plan = _core.LossyBucket(state, 0, "f32", [(str(n), (n,), False) for n in sizes])
    gradient = torch.randn(sum(sizes), generator=torch.Generator().manual_seed(0)).cuda()
    bucket = _core.SparseBucket(_core.DeviceMemory(_core.open_gpu(0, stream), stream, 8, stream))
    bucket.begin(state, plan, 0, (gradient.data_ptr(), "f32"), [], None, 1, None, 1, 7)
    workspace = torch.zeros(bucket.workspace_bytes, dtype=torch.uint8, device="cuda")
    while bucket.next(workspace.data_ptr(), stream) is not None:
        pass
    decoded = gradient.cpu().tolist()
    assert bucket.check()
    counts = [max(1, -(-n * round(keep * 10**4) // 10**4)) for n in sizes]
    length = sparse_message.length(zip(sizes, counts, strict=True), values)
    message = workspace[-length // 256 * 256 :].cpu().numpy().tobytes()  # It is the last part.
    assert sparse_message.decode(message, zip(sizes, counts, strict=True), values) == (7, decoded)
