"""The lossy state of an HSDP model through torch.distributed.checkpoint, to another mesh."""

import copy
import gc
import logging

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gradwire import ArgumentError
from gradwire._core import LossyArray
from gradwire.torch import Rule, attach
from gradwire.torch._session import state_dict
from gradwire.torch._session.slots import entry_in
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard

# Every matrix is lossy, however small its shards are.
TOPK = "topk(keep=0.1,min_count=1,defaults=plain)"
DGC = "dgc(keep=0.1,warmup=4,dense_vectors=true,min_count=1,defaults=plain)"
ONEBIT = "onebit(dense_below=0)"
STEPS = 2


class Model(nn.Module):
    """Two shards are uneven in `first` and empty in `last`."""

    def __init__(self, width=12):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.last = nn.Linear(width, 7), nn.Linear(12, 1)
        self.second = nn.Linear(7, 12)
        self.frozen = nn.Parameter(torch.ones(4, 4), requires_grad=False)

    def forward(self, x):
        return self.last(self.second(self.first(x).tanh()).tanh())


class Run:
    def __init__(self, mesh, spec, columns=False, width=12, **options):
        self.model = model = Model(width)
        self.width = width
        placement = (lambda p: Shard(1) if p.shape == (7, 12) else None) if columns else None
        fully_shard(model, mesh=mesh, shard_placement_fn=placement)
        self.state = attach(model, spec, **options)
        (self.hop,) = self.state._collectives.hops.values()
        self.lossy = self.hop.lossy.means.state

    def backward(self, step):
        torch.manual_seed(10 * step + dist.get_rank())
        self.model.zero_grad()
        self.model(torch.randn(4, self.width)).square().mean().backward()
        return {name: p.grad.full_tensor() for name, p in self.trained().items()}

    def trained(self):
        return {name: p for name, p in self.model.named_parameters() if p.requires_grad}

    def save(self, folder):
        for step in range(STEPS):
            self.backward(step)
        dcp.save({"gradwire": self.state}, checkpoint_id=folder)
        return self

    def load(self, folder):
        dcp.load({"gradwire": self.state}, checkpoint_id=folder)
        return self

    def arrays(self, kind):
        """All replicas' arrays in the parameters' shapes, as (replica, element)."""
        rows = []
        for name, p in self.trained().items():
            padded = torch.zeros(self.hop.shapes[name])
            if (array := self.lossy.array(name, kind)).size:
                padded = torch.tensor(array).view_as(padded)
            local = padded[: len(p.to_local())]
            whole = DTensor.from_local(
                local, p.device_mesh, p.placements, shape=p.shape, stride=p.stride()
            )
            rows.append(whole.full_tensor().flatten())
        group = self.hop.session.group.parent
        replicas = [torch.empty(sum(map(len, rows))) for _ in range(group.size())]
        dist.all_gather(replicas, torch.cat(rows), group)
        return torch.stack(replicas)


def meshes(*shapes):
    state_dict.SLOTS = 8  # for speed
    names = ("replicas", "shards")
    return [dist.init_device_mesh("cpu", shape, mesh_dim_names=names) for shape in shapes]


def assert_inherited(new, old):
    """old: by kind. No replica inherits from more than two, so their sum has no order."""
    assert new.lossy.step == STEPS
    for kind, saved in old.items():
        found = new.arrays(kind)
        count = len(found)
        for replica in range(count):
            expected = (
                saved[0] if kind == LossyArray.mean_momentum else saved[replica::count].sum(0)
            )
            if kind in (LossyArray.residual, LossyArray.momentum):  # They keep their mean.
                expected = expected * (count / len(saved))
            assert torch.equal(found[replica], expected), (kind, replica)


def arrays_of(run, *used):
    arrays = {kind: run.arrays(kind) for kind in LossyArray}
    assert {kind.name for kind, array in arrays.items() if array.any()} == set(used)
    return arrays


def check_other_meshes(folder, square, tall):
    transposed = dist.DeviceMesh("cpu", [[0, 2], [1, 3]], mesh_dim_names=square.mesh_dim_names)
    for spec, old, new, *used in [
        (TOPK, (square,), (tall,), "residual"),
        (TOPK, (square,), (transposed,), "residual"),
        (TOPK, (square, True), (square,), "residual"),
        (DGC, (tall,), (square, True), "residual", "momentum", "mean_momentum"),
        (ONEBIT, (tall,), (square,), "residual", "mean_residual"),
        (DGC, (square,), (tall,), "residual", "momentum", "mean_momentum"),
    ]:
        saved = arrays_of(Run(old[0], spec, *old[1:]).save(folder), *used)
        run = Run(new[0], spec, *new[1:]).load(folder)
        assert_inherited(run, saved)
        assert all(gradient.isfinite().all() for gradient in run.backward(STEPS).values())
    return saved


def check_delivery(folder, square, tall):
    """What top-k has kept back on one mesh reaches the gradients on the other."""
    residual = Run(square, TOPK).save(folder).arrays(LossyArray.residual).sum(0)
    fresh, run = Run(tall, TOPK), Run(tall, TOPK).load(folder)
    for one in (fresh, run):
        one.state.set_keep(1.0)
    plain, found = (torch.cat([g.flatten() for g in r.backward(5).values()]) for r in (fresh, run))
    # A few roundings of values below 8.
    torch.testing.assert_close(found, plain + residual / 2, rtol=0, atol=2e-6)

    nodes = Run(tall, TOPK, local_group="auto", nodes=[0, 0, 1, 1]).load(folder)
    assert torch.equal(nodes.arrays(LossyArray.residual).sum(0), residual)
    dcp.save({"gradwire": nodes.state}, checkpoint_id=folder)
    assert torch.equal(Run(square, TOPK).load(folder).arrays(LossyArray.residual).sum(0), residual)


def check_no_replicas(folder, square, wide):
    assert all(gradient.isfinite().all() for gradient in Run(wide, TOPK).backward(0).values())
    spec, rules = "qsgd(dense_below=0)", [Rule("last.*", spec="natural")]
    Run(square, spec, rules=rules).save(folder)
    run = Run(wide, spec, rules=rules).load(folder)
    assert run.lossy.step == STEPS
    assert all(gradient.isfinite().all() for gradient in run.backward(STEPS).values())


def check_restarted_state(folder, square, tall):
    spec = "powersgd(matrix_rank=1,start=0,dense_below=0,min_compression=1)"
    saved = arrays_of(Run(square, spec).save(folder), "residual")
    run = Run(tall, spec).load(folder)
    assert_inherited(run, saved)
    assert all(gradient.isfinite().all() for gradient in run.backward(STEPS).values())

    spec, warnings = "topk(keep=0.1,min_count=1,dense_below=45,defaults=plain)", []
    Run(tall, spec).save(folder)
    logging.getLogger("gradwire.torch").addFilter(lambda r: warnings.append(r.getMessage()))
    run = Run(square, spec).load(folder)  # shards of 48 and of 42 elements
    assert run.lossy.array("first.weight", LossyArray.residual).any()
    assert dist.get_rank() > 1 or "residuals of second.weight are dropped" in warnings[-1]


def check_policy(folder, square, tall):
    spec = "lgreco(method=topk(keep=0.1,min_count=1,defaults=plain),every=1)"
    old = Run(square, spec).save(folder)
    run = Run(tall, spec).load(folder)
    assert_inherited(run, arrays_of(old, "residual"))
    assert all(gradient.isfinite().all() for gradient in run.backward(STEPS).values())


def check_errors(folder, square, tall):
    run = Run(square, TOPK).save(folder)
    other = Run(tall, DGC).load(folder)
    assert other.lossy.step == 0
    assert not other.arrays(LossyArray.residual).any()
    with pytest.raises(ArgumentError, match=r"first.weight was saved with shape \(7, 12\)"):
        Run(tall, TOPK, width=10).load(folder)

    state = copy.deepcopy(run.state.state_dict())
    if dist.get_rank() == 2:
        entry_in(state["lossy"]["2"])["hops"][0]["lossy"][0] ^= 1
    orphan = Run(tall, TOPK).state
    gc.collect()  # a state does not keep its model alive, and does not need it
    entry = entry_in(orphan.state_dict()["lossy"][str(dist.get_rank())])
    assert len(entry["hops"][0]["placement"]["shards"]) == 7
    with pytest.raises(ArgumentError, match=r"bad magic number.*rank 2"):
        orphan.load_state_dict(state)
    dist.broadcast_object_list(second := [state], 1)
    if dist.get_rank() == 1:  # which shows that the same mesh needs no other rank
        run.state.load_state_dict(second[0])
    else:
        with pytest.raises(ArgumentError, match="belongs to rank 1"):
            run.state.load_state_dict(second[0])
    torch.save(run.state.state_dict(), folder / f"{dist.get_rank()}.pt")


def check_four_ranks(rank, world, folder):
    square, tall, wide = meshes((2, 2), (4, 1), (1, 4))
    check_delivery(folder / "scratch", square, tall)
    check_no_replicas(folder / "scratch", square, wide)
    check_restarted_state(folder / "scratch", square, tall)
    check_policy(folder / "scratch", square, tall)
    check_errors(folder / "scratch", square, tall)
    saved = check_other_meshes(folder / "four", square, tall)
    return {kind.name: array.numpy() for kind, array in saved.items()}


def check_three_ranks(rank, world, folder, saved):
    (mesh,) = meshes((3, 1))
    run = Run(mesh, DGC).load(folder / "four")
    assert_inherited(run, {LossyArray[kind]: torch.tensor(array) for kind, array in saved.items()})
    with pytest.raises(ArgumentError, match=r"saved by 4 ranks.*states of ranks \[0, 1, 2\]"):
        Run(mesh, TOPK).state.load_state_dict(torch.load(folder / "scratch" / f"{rank}.pt"))
    run = Run(mesh, TOPK).save(folder / "three")
    return run.arrays(LossyArray.residual).numpy()


def check_more_ranks(rank, world, folder, saved):
    run = Run(*meshes((2, 2)), TOPK).load(folder / "three")
    assert_inherited(run, {LossyArray.residual: torch.tensor(saved)})


@pytest.mark.slow
def test_residuals_and_momenta_move_to_other_meshes_and_numbers_of_ranks(tmp_path):
    saved = successes(run_ranks(check_four_ranks, 4, tmp_path))[0]
    saved = successes(run_ranks(check_three_ranks, 3, tmp_path, saved))[0]
    successes(run_ranks(check_more_ranks, 4, tmp_path, saved))
