"""The simulated accelerator catches planted faults, and PyTorch's own training runs on it."""

import threading

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import accelerator  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.device_mesh import init_device_mesh  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

from testbed.accelerator import simulation  # noqa: E402

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow, accelerator.simulated_only]

HOUR_S = 3600.0


def caught(text):
    faults = simulation.take_faults()
    torch.accelerator.synchronize()
    simulation.take_faults()
    return any(text in fault for fault in faults)


def on_thread(function):
    thread = threading.Thread(target=function, name="other")
    thread.start()
    thread.join()


def unordered_streams(rank, world, device):
    side, main = torch.Stream(device), torch.accelerator.current_stream()
    for is_ordered in (True, False):
        x = torch.ones(8, device=device)
        if is_ordered:
            side.wait_stream(main)
        with side:
            x[:4].add_(1)
        x[4:].add_(1)
        main.wait_stream(side)
        assert caught("race: aten::add_") != is_ordered
    with side:
        x.sum()
    x.sum()
    assert not simulation.take_faults()
    x.zero_()
    assert caught("is not ordered after aten::sum (read")


def freed_blocks(rank, world, device):
    side = torch.Stream(device)
    for is_recorded in (True, False):
        x = torch.ones(8, device=device)
        side.wait_stream(torch.accelerator.current_stream())
        with side:
            x.sum()
        if is_recorded:
            x.record_stream(side)
        del x
        torch.zeros(8, device=device)
        assert caught("freed without record_stream") != is_recorded
    x = torch.empty(8, device=device)
    torch.ones(1, device=device)
    y = torch.empty(8, device=device)
    with side:
        x.zero_()
        assert not simulation.take_faults()
        y.zero_()
    assert caught("previous owner")


def pinned_memory(rank, world, device):
    host, x = torch.zeros(6, pin_memory=True), torch.ones(6, device=device)
    assert host[2:].is_pinned()
    assert simulation.pinned_bytes() == 32
    host[:3].copy_(x[:3], non_blocking=True)
    copied = torch.accelerator.current_stream().record_event()
    assert host.isnan().tolist() == [True] * 3 + [False] * 3
    copied.synchronize()
    assert host.tolist() == [1, 1, 1, 0, 0, 0]
    assert not simulation.take_faults()

    for target, source in ((x, host), (host, x)):
        target.copy_(source, non_blocking=True)
        host.numpy()[0] = 5
        assert caught("the host wrote to pinned memory")
    y = torch.zeros(6, device=device)
    torch.accelerator.synchronize()
    host.copy_(x, non_blocking=True)
    with torch.Stream(device):
        y.copy_(host, non_blocking=True)
    assert caught("race on pinned memory")


def contexts(rank, world, device):
    stream = torch.Stream(device)
    on_thread(lambda: (torch.accelerator.set_device_index(device.index), stream.record_event()))
    assert not simulation.take_faults()
    on_thread(stream.record_event)
    assert simulation.take_faults() == ["a context on device 0"]
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(2, device=device) + torch.ones(2)
    with pytest.raises(TypeError, match="convert"):
        torch.ones(2, device=device).numpy()


def futures(rank, world, device):
    for devices in ([device], None):
        future = torch.futures.Future(devices=devices)
        with torch.Stream(device):
            future.set_result(torch.ones(4, device=device))
        future.wait().sum()
        assert caught("race") == (devices is None)


def lag_and_waits(rank, world, device):
    start, end = (torch.Event(device, enable_timing=True) for _ in range(2))
    x = torch.ones(4, device=device)
    start.record()
    simulation.set_lag(kernel_s=0.01)
    x.add_(1).add_(1)
    simulation.set_lag()
    end.record()
    on_thread(end.synchronize)
    assert start.elapsed_time(end) > 19.99
    x[0].item(), x.cpu(), x.nonzero(), x.copy_(torch.ones(4))
    waits = simulation.take_waits()
    assert [(wait.thread, wait.cause) for wait in waits[:1]] == [("other", "Event.synchronize")]
    assert [wait.place.partition(":")[0] for wait in waits[1:]] == [__file__] * 4
    with torch.Stream(device) as side:
        simulation.occupy(HOUR_S)
    assert not side.record_event().query()
    assert torch.accelerator.current_stream().query()
    assert not simulation.take_waits()


@pytest.mark.parametrize(
    "scenario", [unordered_streams, freed_blocks, pinned_memory, contexts, futures, lag_and_waits]
)
def test_a_planted_fault_is_caught(scenario):
    accelerator.run(scenario, 1)


def leave_a_fault(rank, world, device):
    torch.ones(1, device=torch.device(device.type, 0))


def test_a_fault_fails_its_scenario():
    with pytest.raises(AssertionError, match="a context on device 0"):
        accelerator.run(leave_a_fault, 1)


def group(rank, world, device):
    with pytest.raises(RuntimeError, match="No backend type associated with device type cpu"):
        dist.all_reduce(torch.ones(2))
    with pytest.raises(RuntimeError, match="the group is bound to"):
        dist.all_reduce(torch.ones(2, device=torch.device(device.type, 3)))
    assert caught("a context on device 3")
    for wait in (lambda work: work.wait(), lambda work: work.get_future().wait(), None):
        x = torch.ones(2, device=device)
        work = dist.all_reduce(x, async_op=True)
        if wait:
            wait(work)
        assert x.tolist() == [2, 2]
        assert caught("is not ordered after c10d::allreduce_") == (wait is None)
    assert simulation.take_collectives() == [("allreduce_", 8, 2)] * 3
    objects = [None] * world
    dist.all_gather_object(objects, rank)
    assert objects == [0, 1]
    dist.barrier()
    y = torch.empty_like(x)
    for work in [dist.isend(x * rank, 1 - rank), dist.irecv(y, 1 - rank)]:
        work.wait()
    assert y.tolist() == [2 - 2 * rank] * 2
    simulation.set_lag(collective_s=HOUR_S)
    assert not dist.all_reduce(x, async_op=True).is_completed()


def test_the_group_behaves_like_nccl():
    accelerator.run(group, 2)


def train(rank, device, wrap):
    torch.manual_seed(0)
    layers = [nn.Linear(16, 16), nn.LayerNorm(16), nn.GELU(), nn.Linear(16, 4)]
    model = wrap(nn.Sequential(*layers).to(device))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    scaler = torch.amp.GradScaler(device.type)
    inputs = torch.randn(4, 2, 8, 16)[:, rank].to(device)
    for step, x in enumerate(inputs):
        if step == 2:
            simulation.take_waits()
        optimizer.zero_grad()
        scaler.scale(model(x).square().mean()).backward()
        scaler.step(optimizer)
        scaler.update()
    assert not simulation.take_waits()
    return model(inputs[0]).tolist()


def pytorch_alone(rank, world, device):
    from torch.distributed.fsdp import fully_shard

    def shard(model):
        mesh = init_device_mesh(device.type, (world,))
        for module in (model[0], model[3], model):
            fully_shard(module, mesh=mesh)
        return model

    gloo = dist.new_group(backend="gloo")
    expected = train(
        rank, torch.device("cpu"), lambda model: DistributedDataParallel(model, process_group=gloo)
    )
    assert train(rank, device, DistributedDataParallel) == expected
    assert train(rank, device, shard) == expected


def test_ddp_and_fsdp2_give_the_bits_of_the_cpu_without_a_fault_or_a_wait():
    accelerator.run(pytorch_alone, 2)
