"""A node holds and saves its residuals once, whatever its ranks and data loaders.

Figures are bytes per parameter and node. ``pytest -s`` prints them.
"""

import ctypes
import io
import multiprocessing
import os
import re
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gradwire import UnsupportedError, _core
from gradwire.torch import DiLoCo, GossipOptimizer, ShardedOptimizer, attach
from gradwire.torch._lossy import saving
from gradwire.torch._session import padded
from ranks import run_ranks, successes
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from testbed.resident_memory import peak_growth

LIBC = ctypes.CDLL(None)
M_MMAP_THRESHOLD = -3

pytestmark = [
    pytest.mark.skipif(not hasattr(LIBC, "malloc_trim"), reason="needs glibc"),
    pytest.mark.timeout(600),
]

NODES, PER_NODE, LAYERS = 2, 3, 24
DGC = "dgc(warmup=0)"
FRONT_ENDS = ["DDP", "DDP with a group", "FSDP2", "HSDP", "ShardedOptimizer", "DiLoCo"]
WIDTH = 384


class Job:
    def __init__(self, front_end, width=WIDTH):
        torch.manual_seed(0)
        world, self.width = dist.get_world_size(), width
        os.environ["GRADWIRE_NODE"] = str(dist.get_rank() * NODES // world)
        mesh = dist.init_device_mesh("cpu", (NODES, world // NODES), mesh_dim_names=("a", "b"))
        model = Parallel(torch.nn.Linear(width, width, bias=False) for _ in range(LAYERS))
        if front_end == "ShardedOptimizer":
            state = optimizer = ShardedOptimizer(
                torch.optim.AdamW, model.parameters(), spec=DGC, local_group="auto"
            )
        elif front_end == "DiLoCo":
            model = DistributedDataParallel(model, process_group=mesh.get_group("b"))
            state = optimizer = DiLoCo(model, torch.optim.AdamW(model.parameters()), 1, DGC)
        else:
            group = {"DDP": "auto", "DDP with a group": mesh.get_group("b")}.get(front_end)
            if group is None:
                fully_shard(model, mesh=mesh if front_end == "HSDP" else None)
            else:
                model = DistributedDataParallel(model)
            optimizer = torch.optim.AdamW(model.parameters())
            state = attach(model, DGC, optimizer=optimizer, local_group=group)
        self.model, self.optimizer, self.state = model, optimizer, state

    def train(self, steps):
        for _ in range(steps):
            self.model(torch.randn(2, self.width)).square().mean().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
        return self

    def saved(self):
        """Return this rank's checkpoint, without the weights and the optimizers' own state."""
        if isinstance(self.state, ShardedOptimizer):
            return self.state.sharded_state_dict()["lossy"]
        if isinstance(self.state, DiLoCo):
            return self.state.state_dict()["diloco"][str(dist.get_rank())][0]["residuals"]
        return self.state.state_dict()

    def lossy_states(self):
        if isinstance(self.state, ShardedOptimizer):
            return [self.state._reducer.lossy.lossy]
        if isinstance(self.state, DiLoCo):
            return [fragment.lossy for fragment in self.state._rounds.fragments if fragment.lossy]
        return self.state._lossy_states()

    def per_node(self, size):
        dist.all_reduce(total := torch.tensor(size))
        return int(total) / NODES / (LAYERS * self.width**2)

    def file_size(self):
        torch.save(self.saved(), file := io.BytesIO())
        return self.per_node(file.tell())


class Parallel(torch.nn.ModuleList):
    def forward(self, x):
        return sum(layer(x) for layer in self)


def kernel_total(field):
    (kib,) = re.findall(rf"\n{field}:\s+(\d+)", Path("/proc/self/smaps_rollup").read_text())
    return 1024 * int(kib)


class PrivateMemory(torch.utils.data.IterableDataset):
    """A worker tells the memory that it does not share with its rank, before and after an event."""

    def __init__(self):
        self.event = multiprocessing.get_context("fork").Event()

    def __iter__(self):
        yield None  # The first batch makes the worker and its rank allocate their queues.
        for _ in range(2):
            self.event.wait()
            self.event.clear()
            yield kernel_total("Private_Dirty")


def free_residuals(job):
    """Return the memory that the ranks gain, and that their workers then hold alone.

    To a worker, freeing pages is like rewriting them in a step, which would change other pages too.
    """
    multiprocessing.current_process().daemon = False  # Otherwise it may have no children.
    methods = [lossy.means for lossy in job.lossy_states()]
    for means in methods:
        means.buckets.close()
    LIBC.malloc_trim(0)
    data = PrivateMemory()
    batches = iter(
        torch.utils.data.DataLoader(data, None, num_workers=1, multiprocessing_context="fork")
    )
    next(batches)
    data.event.set()
    of_worker, of_rank = next(batches), kernel_total("Anonymous")
    for means in methods:
        means.state.forget_tensors()
    LIBC.malloc_trim(0)
    data.event.set()
    freed, held = of_rank - kernel_total("Anonymous"), next(batches) - of_worker
    return {"training": job.per_node(freed), "workers": job.per_node(held)}


def measure(rank, world, front_end):
    assert LIBC.mallopt(M_MMAP_THRESHOLD, 2**16)  # Freed tensors then leave the resident memory.
    job = Job(front_end).train(2)
    found = {"file": job.file_size(), "saving": job.per_node(peak_growth(job.saved))}
    return found | free_residuals(job)


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
@pytest.mark.exhaustive(except_for=["DDP", "DiLoCo"])
def test_a_node_has_one_copy_in_memory_and_on_disk_and_its_workers_none(front_end):
    found = successes(run_ranks(measure, NODES * PER_NODE, front_end, limit_s=500))[0]
    print(front_end, {key: round(size, 2) for key, size in found.items()})
    assert 4 <= found["file"] <= 4.3
    assert 3.5 < found["training"] < 5
    assert found["saving"] < 5
    assert found["workers"] < 1


def check_file_size(rank, world):
    job = Job("DDP", width=192)
    assert 4 <= job.file_size() <= 4.3
    assert 4 <= job.train(2).file_size() <= 4.3
    return job.state.plan()


@pytest.mark.slow
def test_a_ddp_rank_saves_only_its_own_residuals_but_knows_the_whole_plan():
    for plan in successes(run_ranks(check_file_size, 4)):
        assert [spec[:3] for spec in plan.values()] == ["dgc"] * LAYERS


def check_resumed(rank, world):
    assert LIBC.mallopt(M_MMAP_THRESHOLD, 2**16)
    resumed = Job("DDP")
    resumed.state.load_state_dict(Job("DDP").train(1).saved())
    return free_residuals(resumed)["workers"]


@pytest.mark.slow
def test_workers_that_start_between_loading_and_the_first_step_hold_no_residuals():
    assert successes(run_ranks(check_resumed, 2))[0] < 1


def run_in_child(function):
    multiprocessing.current_process().daemon = False
    process = multiprocessing.get_context("fork").Process(target=function)
    process.start()
    process.join()
    assert process.exitcode == 0


def run_in_worker(function):
    multiprocessing.current_process().daemon = False
    options = {"num_workers": 1, "multiprocessing_context": "fork"}
    list(torch.utils.data.DataLoader([0], collate_fn=lambda _: function(), **options))


def check_child(rank, world):
    job = Job("DDP", width=128).train(2)
    saved = job.saved()

    def save_again():
        assert torch.equal(job.saved()["lossy"], saved["lossy"])

    def worker():
        with pytest.raises(UnsupportedError, match="data loader's worker"):
            job.saved()
        job.state.load_state_dict(saved)
        save_again()

    run_in_child(save_again)
    run_in_worker(worker)
    save_again()


def test_a_forked_process_can_save_the_residuals_unless_it_loads_data():
    successes(run_ranks(check_child, 2))


def serialized(state):
    torch.save(state, file := io.BytesIO())
    return file.getvalue()


def check_child_of_gossip(rank, world):
    model = torch.nn.Linear(512, 512, dtype=torch.bfloat16)
    optimizer = GossipOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))
    optimizer.step()
    saved = optimizer.state_dict()
    optimizer.load_state_dict(saved)
    expected = serialized(optimizer.state_dict())

    def child():
        assert serialized(optimizer.state_dict()) == expected

    def worker():
        with pytest.raises(UnsupportedError, match="data loader's worker"):
            optimizer.state_dict()
        assert torch.equal(saved["gossip"]["parameters"][0].bfloat16(), model.weight)

    run_in_child(child)
    run_in_worker(worker)


def test_a_forked_process_can_save_gossip_unless_it_loads_data():
    successes(run_ranks(check_child_of_gossip, 2))


def check_child_of_disabled_gossip(rank, world):
    os.environ["GRADWIRE_DISABLE"] = "1"
    optimizer = GossipOptimizer(torch.optim.SGD(torch.nn.Linear(512, 512).parameters(), lr=0.1))
    saved = optimizer.state_dict()["gossip"]
    run_in_worker(lambda: torch.testing.assert_close(optimizer.state_dict()["gossip"], saved))


def test_a_forked_process_can_save_gossip_that_is_disabled():
    successes(run_ranks(check_child_of_disabled_gossip, 2))


def check_child_of_library(rank, world):
    state = Job("DDP", width=128).train(1).lossy_states()[0].means.state
    lossy = _core.LossyState(state.spec, rank, world)
    lossy.load(state.save())
    lossy.writable_array("0.weight", _core.LossyArray.residual)[-1] = 1
    gossip = _core.Gossip("choco", [("weight", (128, 128))], rank, world)
    gossip.restart(torch.ones(128**2).numpy(), 0)
    saved = lossy.save(), bytes(gossip.save())

    def child():
        assert (lossy.save(), bytes(gossip.save())) == saved

    run_in_worker(child)


def test_a_forked_process_inherits_states_that_no_front_end_has_made():
    successes(run_ranks(check_child_of_library, 2))


def check_async_save(rank, world, folder, mode):
    from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

    multiprocessing.current_process().daemon = False
    job, fresh = Job("DDP", width=192).train(2), Job("DDP", width=192)
    options = {
        "default": {},
        "writer": {"storage_writer": dcp.FileSystemWriter(folder)},
        "process": {"async_checkpointer_type": AsyncCheckpointerType.PROCESS},
    }
    os.environ["MASTER_ADDR"] = "127.0.0.1"  # The saving processes make a group of their own.
    dcp.async_save({"gradwire": job.state}, checkpoint_id=folder, **options[mode]).result()
    for process in multiprocessing.active_children():
        process.kill()
    dcp.load({"gradwire": fresh.state}, checkpoint_id=folder)
    assert torch.equal(fresh.saved()["lossy"], job.saved()["lossy"])
    return job.per_node(sum(file.stat().st_size for file in folder.glob(f"__{rank}_*")))


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["default", "writer", "process"])
@pytest.mark.exhaustive(except_for=["default"])
def test_async_save_stores_each_state_once(tmp_path, mode):
    # DCP adds 0.4 for the empty slots of so small a model, whereas a repeated state would add 2.
    assert 4 < successes(run_ranks(check_async_save, 2, tmp_path, mode))[0] < 4.6


def size_with_more_padding(lossy):
    """Releases up to 0.8 counted the tensors of a node's other ranks too."""
    means = lossy.means
    own = saving.saved_bound(means, lossy.names.parameters(), set())
    described = list(map(means.tensors.describe, means.tensors.trained()))
    with_foreign = means.state.saved_bound(described) + means.extension.saved_bound()
    return max(means.state.saved_size, own, with_foreign) + padded._FOOTER.size


def check_padded_optimizer(rank, world, folder):
    job, fresh = (Job("ShardedOptimizer", width=64).train(steps) for steps in (3, 1))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gradwire.torch._session.checkpoint.for_dcp", lambda data: data)
        patch.setattr(padded, "size_of", size_with_more_padding)
        assert job.file_size() > 16  # Releases up to 0.8 always saved this size.
        dcp.save({"optimizer": job.state}, checkpoint_id=folder)
    dcp.load({"optimizer": fresh.state}, checkpoint_id=folder)
    assert torch.equal(fresh.saved()["lossy"], job.saved()["lossy"])


@pytest.mark.slow
def test_a_sharded_optimizer_loads_a_distributed_checkpoint_with_more_padding(tmp_path):
    successes(run_ranks(check_padded_optimizer, 4, tmp_path))
