"""Every option of FSDP2 and FSDP1 gives plain PyTorch's bits, also on a device or switched off."""

import contextlib
import gc
import inspect
import io
import os
import runpy
import threading
import weakref
from functools import partial
from pathlib import Path

import pytest

torch = pytest.importorskip("torch")

import accelerator  # noqa: E402
import gradwire  # noqa: E402
from faults import PAYLOAD, tamper  # noqa: E402
from gradwire.torch import attach  # noqa: E402
from gradwire.torch._compat import fsdp2_modules, fsdp2_parameter_groups  # noqa: E402
from gradwire.torch._session import joining  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed import fsdp  # noqa: E402
from torch.distributed.tensor import Shard, distribute_module  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from testbed.accelerator import simulation  # noqa: E402

WIDTH = 12
EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "fsdp2.py"


def layers():
    torch.manual_seed(1)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(3)))


def sharded(model=None, apply=fsdp.fully_shard, **options):
    model = model or layers()
    for module in (model[1], model[2], model):
        apply(module, **options)
    return model


def wrapped(device="cpu", **options):
    policy = fsdp.wrap.ModuleWrapPolicy([nn.Linear])
    return fsdp.FullyShardedDataParallel(
        layers().to(device), auto_wrap_policy=policy, device_id=device, **options
    )


def mesh_of(replicas, shards, device="cpu"):
    return dist.init_device_mesh(device, (replicas, shards), mesh_dim_names=("replicate", "shard"))


def backward(model, x):
    model(x).float().square().sum().backward()


def train(model, step=backward):
    """The bytes of this rank's parameters after two steps of SGD."""
    first, random = next(model.parameters()), torch.Generator().manual_seed(dist.get_rank())
    for _ in range(2):
        x = torch.randn(4, WIDTH, generator=random, device="cpu")
        step(model, x.to(first.device, first.dtype))
        for parameter in model.parameters():
            if parameter.grad is not None:
                local(parameter).sub_(local(parameter.grad), alpha=0.125)
                parameter.grad = None
    return [local(p).cpu().double().numpy().tobytes() for p in model.parameters()]


def local(tensor):
    return getattr(tensor, "_local_tensor", tensor).detach()


def compare(make, step=backward, configure=lambda _: None):
    """Train with and without gradwire; ``configure`` is applied to all modules after attach."""
    joining.reduces_like_gloo = lambda _: True  # costs more than the training
    plain, ours = make(), make()
    state = attach(ours, "lossless")
    for module in [*fsdp2_modules(plain), *fsdp2_modules(ours)]:
        configure(module)
    assert train(ours, step) == train(plain, step)
    state.close()
    assert state.stats().sent_bytes > 0
    return state.stats()


def check_arguments(rank, world):
    def grouped():
        model = layers()
        fsdp.fully_shard([model[1], model[2]])
        return fsdp.fully_shard(model)

    def ignoring():
        model = layers()
        return sharded(model, ignored_params={model[1].bias, *model[2].parameters()})

    def of_two_dtypes():
        model = layers()
        model[1].codes = nn.Parameter(torch.ones(24, dtype=torch.float16), requires_grad=False)
        return sharded(model)

    def materialise(module):
        if isinstance(module, nn.Sequential):
            module.to_empty(device="cpu").load_state_dict(sharded().state_dict())

    policy = fsdp.MixedPrecisionPolicy(torch.bfloat16, torch.float16, torch.float32)
    for make in (
        grouped,
        ignoring,
        partial(sharded, shard_placement_fn=lambda p: Shard(p.dim() - 1)),
        partial(sharded, offload_policy=fsdp.CPUOffloadPolicy(pin_memory=False)),
        partial(sharded, mp_policy=policy, reshard_after_forward=True),
    ):
        assert compare(make).plain_bytes == 0
    assert compare(of_two_dtypes).plain_bytes > 0
    compare(lambda: sharded(layers().to("meta")), configure=materialise)
    if "sort_ranks" in inspect.signature(dist.new_group).parameters:
        group = dist.new_group([2, 0, 1], sort_ranks=False)
        compare(partial(sharded, mesh=dist.DeviceMesh.from_group(group, "cpu")))
        compare(partial(wrapped, process_group=group))


class Maximum:
    """A custom reduce-scatter with a result of its own."""

    allocate = staticmethod(torch.empty)

    def __call__(self, output_tensor, input_tensor, group, op):
        dist.all_reduce(input_tensor, dist.ReduceOp.MAX, group)
        output_tensor.copy_(input_tensor.chunk(group.size())[group.rank()])


class Halving(Maximum):
    def __call__(self, output_tensor, input_tensor, group, async_op):
        dist.all_gather(list(output_tensor.chunk(group.size())), input_tensor / 2, group)


def check_setters(rank, world):
    for settings in (
        {
            "set_all_reduce_hook": torch.Tensor.tanh_,
            "set_allocate_memory_from_process_group_for_comm": False,
            "set_force_sum_reduction_for_comms": True,
            "set_post_optim_event": torch.cpu.Event(),
            "set_reduce_scatter_max_input_buffers": 2,
            "set_reduce_scatter_unused_params": True,
            "set_separate_reduce_scatter_group": True,
        },
        {
            "set_allocate_memory_from_process_group_for_comm": True,
            "set_gradient_divide_factor": 3.0,
            "set_reshard_after_forward": False,
            "set_unshard_in_backward": False,
        },
        {"set_custom_reduce_scatter": Maximum()},
        {"set_custom_all_gather": Halving()},
    ):

        def configure(module, settings=settings):
            for name in filter(partial(hasattr, module), settings):
                getattr(module, name)(settings[name])

        assert compare(sharded, configure=configure).plain_bytes == 0
        assert compare(lambda: sharded().apply(configure)).plain_bytes == 0

    # Gloo cannot premultiply, but a power of two gives the bits of dividing afterwards.
    models = plain, ours, off = sharded(), sharded(), sharded()
    attach(ours, "lossless")
    attach(off, "none")
    for model in models:
        for module in fsdp2_modules(model):
            module.set_gradient_divide_factor(8.0)
            module.set_force_sum_reduction_for_comms(model is plain)
    assert train(ours) == train(off) == train(plain)


def micro_batches(model, x):
    for is_last, part in zip((False, True), x.chunk(2), strict=True):
        model.set_is_last_backward(is_last)
        model.set_reshard_after_backward(is_last)
        model.set_requires_all_reduce(is_last)
        backward(model, part)


def check_loops(rank, world):
    def prefetching(model, x):
        model.set_modules_to_forward_prefetch([model[2], model[1]])
        model.set_modules_to_backward_prefetch([model[1], model[2]])
        model.unshard(async_op=True)
        backward(model, x)
        with torch.inference_mode():
            model(x)
        model.reshard()

    def recomputing(reentrant, model, x):
        model.run = lambda x: checkpoint(model[1:], model[0](x), use_reentrant=reentrant)
        fsdp.register_fsdp_forward_method(model, "run")
        backward(model.run, x)

    def pipelined(model, x):  # as torch.distributed.pipelining reduces
        if is_manual := hasattr(model, "finalize_backward"):
            model.set_manual_backward_finalization(True)
        model.set_requires_gradient_sync(False)
        backward(model, x)
        model.set_requires_gradient_sync(True)
        if is_manual:
            model.finalize_backward()
            return
        for module in fsdp2_modules(model):
            fsdp2_parameter_groups(module)[0].post_backward()
        model._get_fsdp_state()._root_post_backward_final_callback()

    for step in (prefetching, partial(recomputing, True), partial(recomputing, False)):
        assert compare(sharded, step).steps == 2
    compare(sharded, micro_batches)
    compare(sharded, pipelined)


def check_replicas(rank, world):
    from torch.distributed._composable.replicate_with_fsdp import replicate

    mesh = mesh_of(3, 1)
    for dtype in (torch.float32, torch.bfloat16, torch.float64):
        sent = compare(lambda d=dtype: sharded(layers().to(d), mesh=mesh), micro_batches)
        assert sent.plain_bytes == 0
    sent = compare(partial(sharded, apply=replicate))
    assert (sent.steps, sent.plain_bytes) == (2, 0)

    native, ours = sharded(mesh=mesh), sharded(mesh=mesh["shard"])
    ours[1].set_all_reduce_hook(torch.Tensor.tanh_)
    attach(ours, "lossless", replicate_group=dist.group.WORLD)
    for module in (ours[2], native[1], native[2]):
        module.set_all_reduce_hook(torch.Tensor.tanh_)
    assert train(ours) == train(native)


def check_fsdp1(rank, world):
    def accumulating(model, x):
        with model.no_sync():
            backward(model, x[:2])
        backward(model, x[2:])
        model.clip_grad_norm_(0.5)

    precision = fsdp.MixedPrecision(torch.bfloat16, torch.float32)
    compare(partial(wrapped, mixed_precision=precision, forward_prefetch=True))
    compare(partial(wrapped, use_orig_params=True), accumulating)


def check_refusals(rank, world):
    with pytest.raises(gradwire.ArgumentError, match="holds other shards"):
        attach(sharded(), "lossless", replicate_group=dist.group.WORLD)
    model = wrapped()
    model.register_comm_hook(None, print)
    with pytest.raises(gradwire.ArgumentError, match="register_comm_hook"):
        attach(model, "lossless")
    model = sharded()
    attach(model[1], "none")
    with pytest.raises(gradwire.ArgumentError, match="attach only once"):
        attach(model, "none")
    os.environ["GRADWIRE_DISABLE"] = "1"
    assert attach(sharded(), "lossless").stats().steps == 0


def check_closing(rank, world):
    plain, model = sharded(), sharded()
    expected = [train(plain), train(plain)]
    before = threading.active_count(), len(os.listdir("/dev/fd"))
    state = attach(model, "lossless", gather="delta")
    first = train(model)
    state.close()
    state.close()
    assert (threading.active_count(), len(os.listdir("/dev/fd"))) == before
    assert [first, train(model)] == expected
    gone = weakref.ref(model)
    del model
    gc.collect()
    assert gone() is None


@pytest.mark.slow
@pytest.mark.parametrize(
    "check",
    [
        check_arguments,
        check_setters,
        check_loops,
        check_replicas,
        check_fsdp1,
        check_refusals,
        check_closing,
    ],
)
def test_three_ranks_behave_as_with_plain_pytorch(check):
    successes(run_ranks(check, 3))


def check_meshes(rank, world):
    mesh = mesh_of(2, 2)
    hybrid = fsdp.ShardingStrategy.HYBRID_SHARD
    makers = [
        partial(sharded, reshard_after_forward=2),
        partial(wrapped, device_mesh=mesh, sharding_strategy=hybrid),
    ]
    from torch.distributed.fsdp._fully_shard import _fsdp_common as common

    info = common.HSDPMeshInfo(mesh, shard_mesh_dim=1, replicate_mesh_dim=0)
    apart = common.ShardPlacementResult(Shard(0), info)
    makers.append(partial(sharded, shard_placement_fn=lambda p: apart if p.dim() > 1 else None))
    dims = fsdp.DataParallelMeshDims("shard", "replicate")
    compare(
        lambda: sharded(distribute_module(layers(), mesh), mesh=mesh, dp_mesh_dims=dims),
        lambda m, x: backward(m, dist.tensor.DTensor.from_local(x, mesh, [Shard(0)] * 2)),
    )
    for make in makers:
        assert compare(make).plain_bytes == 0
    assert compare(partial(sharded, mesh=mesh), micro_batches).to_owners.sent_bytes > 0

    # Rank 0 shares no group with rank 3, but hears of its errors.
    model = sharded(mesh=mesh)
    with pytest.raises(gradwire.ArgumentError, match="losless"):
        attach(model, "losless" if rank == 3 else "lossless")
    attach(model, "lossless")
    if rank == 3:
        tamper(pytest.MonkeyPatch(), "all_reduce", 1, PAYLOAD)()
    with pytest.raises(gradwire.GradwireError, match="checksum"):
        train(model)


@pytest.mark.slow
def test_two_dimensional_meshes_compress_and_fail_in_both_dimensions():
    successes(run_ranks(check_meshes, 4))


def check_device(rank, world, device):
    os.environ["GRADWIRE_NODE"] = str(rank)
    meshes = [mesh_of(1, 2, device.type)["shard"], mesh_of(2, 1, device.type)]
    makers = [lambda m=mesh: sharded(layers().to(device), mesh=m) for mesh in meshes]
    makers.append(partial(wrapped, device))
    expected = [train(make()) for make in makers]
    for spec in ("lossless", "auto", "none", "disabled"):
        if spec == "disabled":
            os.environ["GRADWIRE_DISABLE"] = "1"
            del dist.ProcessGroupGloo
        for make, bits in zip(makers, expected, strict=True):
            model = make()
            simulation.take_collectives()
            with device:  # the default device
                state = attach(model, spec.replace("disabled", "lossless"))
                assert train(model) == bits
            is_plain = any("reduce" in call.name for call in simulation.take_collectives())
            assert is_plain == (state.stats().sent_bytes == 0) == (spec != "lossless")


@pytest.mark.slow
@accelerator.simulated_only
def test_device_tensors_are_staged_only_to_be_compressed():
    accelerator.run(check_device, 2)


def run_example(rank, world, runs):
    example, printed = runpy.run_path(str(EXAMPLE)), []
    for disable, *arguments in runs:
        os.environ["GRADWIRE_DISABLE"] = disable
        with contextlib.redirect_stdout(io.StringIO()) as output:
            example["train"](*arguments)
        printed.append(output.getvalue().splitlines())
    return printed


@pytest.mark.slow
def test_the_example_has_the_plain_losses_and_resumes_on_more_ranks(tmp_path):
    runs = [("1", 3, None), ("0", 1, tmp_path), ("0", 2, tmp_path)]
    plain, first, resumed = successes(run_ranks(run_example, 2, runs))[0]
    assert first[:1] + resumed[:2] == plain[:3]
    assert resumed[-1].startswith("size fraction of parameters: 0.")
    (wider,) = successes(run_ranks(run_example, 3, [("0", 1, tmp_path)]))[0]
    assert wider[0].startswith("step 3: loss ")


@pytest.mark.slow
def test_the_example_resumes_a_lossy_hybrid_run_with_the_same_losses(tmp_path):
    lossy = ("powersgd(start=0)", 2)
    runs = [("0", 4, None, *lossy), ("0", 2, tmp_path, *lossy), ("0", 2, tmp_path, *lossy)]
    whole, first, resumed = successes(run_ranks(run_example, 4, runs))[0]
    assert first[:2] + resumed[:2] == whole[:4]
    assert float(resumed[-2].rpartition(" ")[2]) < 0.5
