"""``attach`` takes no core, stream or overlap from a script, and launches few kernels."""

import os
import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from cuda_ranks import bits, join, run
from device_training import STEADY, Model, replicated, sharded
from gradwire import ArgumentError, TransportError
from gradwire.torch import attach
from gradwire.torch._loop import delay
from gradwire.torch._session.routes.streaming import StreamedMean
from gradwire.torch._session.supervisor import Supervisor
from gradwire.torch._session.transfer import Transfer
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel

from testbed.cuda import controls

DGC = "dgc(keep=0.1,warmup=0)"
PATIENCE_S = 150  # No test waits this long unless it fails.
OPTIMIZERS = {
    "sgd": lambda own: torch.optim.SGD(own, 0.25, 0.5, weight_decay=0.125),
    "fused sgd": lambda own: torch.optim.SGD(own, 0.25, 0.5, nesterov=True, fused=True),
    "fused adam": lambda own: torch.optim.AdamW(own, fused=True),
}
#: The spec, the optimizer, whether it has a GradScaler, and the passes per step.
LOOPS = [
    ("lossless", "sgd", False, 1),
    ("bf16", "sgd", False, 1),
    ("blockwise", "sgd", False, 1),
    ("qsgd", "fused adam", True, 1),
    ("powersgd", "sgd", False, 2),
    (DGC, "sgd", False, 1),
    (DGC, "fused sgd", True, 1),
    (DGC, "fused adam", True, 1),
]


def model_of(front_end, device):
    if front_end == "DDP":
        return replicated(device)
    if front_end == "FSDP1":
        return FullyShardedDataParallel(Model(device), device_id=device)
    if front_end == "FSDP2":
        return sharded(device, dist.init_device_mesh("cuda", (4,)))
    return sharded(device, dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=("a", "b")))


def spinning_waits(front_end, device, spec, optimizer, has_scaler, passes):
    """Count them in steady steps, while a stream of the script stands still."""
    own = torch.cuda.Stream(priority=-1)  # The usual pool would come round to the stream of NCCL.
    model = model_of(front_end, device)
    optimizer = OPTIMIZERS[optimizer](model.parameters())
    scaler = torch.amp.GradScaler(init_scale=4.0, enabled=has_scaler)
    state = spec and attach(model, spec, optimizer=optimizer, scaler=scaler)
    for step in range(STEADY + 2):
        if step == STEADY:
            release = controls.hold(own.cuda_stream)
            before = controls.counts().spinning_waits
            next_stream = torch.cuda.Stream().stream_id
        optimizer.zero_grad()
        for _ in range(passes):
            scaler.scale(model(step)).backward()
        scaler.step(optimizer)
        scaler.update()
    waits = controls.counts().spinning_waits - before
    # PyTorch hands out its 32 streams in turn, and so this shows whether a step has taken any.
    following = [torch.cuda.Stream().stream_id for _ in range(32)]
    torch.cuda.current_stream().synchronize()
    release()
    if state:
        state.close()
    return waits, 31 - following.index(next_stream)


def compare_with_plain(rank, world, front_end):
    device = join()
    found = {}
    for spec, *loop in LOOPS[:1] if front_end == "FSDP1" else LOOPS:
        if front_end == "DDP" or (spec != "bf16" and "fused sgd" not in loop):
            attached, plain = (spinning_waits(front_end, device, s, *loop) for s in (spec, None))
            if attached[0] > plain[0] or attached[1] > plain[1]:
                found[(spec, *loop)] = attached, plain
    return found


@pytest.mark.parametrize("front_end", ["DDP", "FSDP1", "FSDP2", "HSDP"])
@pytest.mark.exhaustive(except_for=["DDP"])
def test_steady_steps_spin_no_core_and_take_no_stream_beyond_plain_pytorch(front_end):
    assert run(compare_with_plain, 4, front_end) == [{}] * 4


def skip_a_fused_step(rank, world):
    device = join(per_host=1)
    weights = []
    for overflows in (None, 2):
        model = replicated(device)
        options = {"nesterov": True, "weight_decay": 0.125, "fused": True}
        optimizer = torch.optim.SGD(model.parameters(), 0.25, 0.5, **options)
        scaler = torch.amp.GradScaler(init_scale=4.0)
        state = attach(model, DGC, optimizer=optimizer, scaler=scaler)
        for step in range(4):
            for factor in [float("inf"), 1.0] if step == overflows else [1.0]:
                optimizer.zero_grad()
                scaler.scale(model(step) * factor).backward()
                scaler.step(optimizer)
                scaler.update()
        weights.append(bits(model.parameters()))
        state.close()
    assert weights[1] == weights[0]


def test_a_step_that_a_fused_sgd_skips_leaves_no_trace_in_dgc():
    run(skip_a_fused_step, 2)


def capture(rank, world):
    device = join()
    for front_end in ("DDP", "FSDP2"):
        for spec in ("lossless", "qsgd", DGC):
            state = attach(model := model_of(front_end, device), spec)
            with (
                mock.patch.object(torch.cuda, "is_current_stream_capturing", return_value=True),
                pytest.raises(ArgumentError, match="cannot be captured in a device graph"),
            ):
                model(0).backward()
            state.close()


def test_capturing_a_step_in_a_graph_is_refused():
    run(capture, 4)


def fail_in_a_step(rank, world, place, cause):
    state = attach(model := replicated(join(per_host=1)), "topk", state=place)
    with pytest.raises(RuntimeError, match=cause):
        (model(0) * float("inf")).backward()
    state.reset()
    model.zero_grad()
    model(1).backward()
    state._session.abort(TransportError("the script gives up"))
    with pytest.raises(RuntimeError, match="the script gives up"):
        model(2).backward()
    state._next_index = 1  # as after a pass that was cut short
    with pytest.raises(RuntimeError, match="the script gives up"):
        model(3).backward()


@pytest.mark.parametrize(
    ("place", "cause"), [("host", "of the gradient is -?inf"), ("device", "gradient is not finite")]
)
def test_ddp_raises_the_cause_of_a_failure_and_goes_on_after_a_reset(place, cause):
    run(fail_in_a_step, 2, place, cause)


def exchange_beside_a_slow_layer(rank, world, spec, per_host):
    """The host has queued the whole backward pass, whose last layer ends only after the others'."""
    os.environ["CUDA_DEVICE_MAX_CONNECTIONS"] = "1"
    device = join(per_host)
    layers = nn.Sequential(*(nn.Linear(128, 128, bias=False) for _ in range(4))).to(device)
    model = DistributedDataParallel(layers, bucket_cap_mb=0.05)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    state = attach(model, spec, optimizer=optimizer, state="host" if spec == "topk" else None)
    batch = torch.randn(8, 128, device=device, requires_grad=True)
    scratch = torch.ones(1, device=device).mul_(1)
    for _ in range(STEADY):
        model.zero_grad()
        model(batch).sum().backward()
        optimizer.step()

    delivered = threading.Semaphore(0)
    overlaps = []

    def finish(self, work, original=Supervisor.finish):
        original(self, work)
        if isinstance(work, Transfer):
            delivered.release()

    def hold_last_layer(_):
        release_last = controls.hold(0)
        scratch.mul_(1)  # This kernel blocks the queue.
        release_first()

        def watch():
            overlaps.extend(delivered.acquire(timeout=PATIENCE_S / 3) for _ in range(3))
            release_last()

        threading.Thread(target=watch).start()

    def after_forward(_layer, _inputs, output):
        output.register_hook(hold_last_layer)

    layers[0].register_forward_hook(after_forward)
    model.zero_grad()
    loss = model(batch).sum()
    with mock.patch.object(Supervisor, "finish", finish):
        release_first = controls.hold(0)
        loss.backward()
    state.close()
    return overlaps


@pytest.mark.parametrize(("spec", "per_host"), [("topk", 2), ("qsgd", 1), ("lossless(level=0)", 2)])
def test_buckets_are_exchanged_during_the_backward_pass_with_one_queue(spec, per_host):
    """The stand-in would wait at a new shape, so all ranks select the same number of elements."""
    world = 2 * per_host
    assert run(exchange_beside_a_slow_layer, world, spec, per_host) == [[True] * 3] * world


def launches_after_the_exchange(rank, world, front_end):
    device = join()
    found = []
    for count in (4, 16):
        model = nn.Sequential(*(nn.Linear(64, 64) for _ in range(count))).to(device).bfloat16()
        if front_end == "DDP":
            model = DistributedDataParallel(model, gradient_as_bucket_view=True)
        else:
            fully_shard(model)
        optimizer = OPTIMIZERS["sgd"](model.parameters())
        state = attach(model, DGC, optimizer=optimizer, state="host")
        marks = []

        def noted(original, marks=marks):
            def call(*arguments):
                marks.append(controls.counts().kernels)
                return original(*arguments)

            return call

        # The first comes when a mean has arrived, and the second just before the optimizer's work.
        with (
            mock.patch.object(StreamedMean, "_receive", noted(StreamedMean._receive)),
            mock.patch.object(delay, "split_groups", noted(delay.split_groups)),
        ):
            for _ in range(STEADY + 1):
                optimizer.zero_grad()
                model(torch.ones(8, 64, device=device).bfloat16()).mean().backward()
                optimizer.step()
        found.append(marks[-1] - marks[-2])
        state.close()
    return found


@pytest.mark.parametrize("front_end", ["DDP", "FSDP2"])
def test_more_tensors_take_no_more_launches_before_the_optimizer(front_end):
    for few, many in run(launches_after_the_exchange, 4, front_end):
        assert few > 0
        assert many - few <= 0.1 * 24  # The larger model has 24 more tensors.
