"""A distributed checkpoint loads into a model that trains other parameters."""

import pytest
import torch.distributed as dist
from gradwire import _core
from gradwire.torch import attach
from lossy_training import bits, make_module, train
from ranks import run_ranks, successes
from torch.nn.parallel import DistributedDataParallel


def hybrid(module):
    from torch.distributed.fsdp import fully_shard

    return fully_shard(
        module, mesh=dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicas", "shards"))
    )


def stage(wrap, spec, is_frozen):
    module = make_module()
    module[0].requires_grad_(not is_frozen)
    model = wrap(module)
    return model, attach(model, spec)


def residual(state):
    (lossy,) = state._lossy_states()
    return lossy.means.state.array("3.weight", _core.LossyArray.residual).copy()


def check_stages(rank, world, folder):
    import torch.distributed.checkpoint as dcp

    weights = []
    cases = [(DistributedDataParallel, spec) for spec in ("topk", "dgc", "powersgd", "onebit")]
    for k, (wrap, spec) in enumerate([*cases, (hybrid, "topk")]):
        for was_frozen in (True, False):
            path = folder / f"{k}-{was_frozen}"
            model, state = stage(wrap, spec, was_frozen)
            train(model, rank, range(2), plain=True)
            if spec == "powersgd":
                dcp.async_save({"gradwire": state}, checkpoint_id=path).result()
            else:
                writer = dcp.FileSystemWriter(path, sync_files=False)
                dcp.save({"gradwire": state}, storage_writer=writer)
            model, later = stage(wrap, spec, not was_frozen)
            dcp.load({"gradwire": later}, checkpoint_id=path)
            assert residual(state).any()
            assert (residual(later) == residual(state)).all(), (wrap, spec)
            train(model, rank, range(2, 4), plain=True)
            if wrap is DistributedDataParallel:
                weights.append(bits(model))
    return weights


@pytest.mark.slow
def test_residuals_survive_freezing_and_unfreezing(tmp_path):
    first, second = successes(run_ranks(check_stages, 2, tmp_path))
    assert first == second
