"""Resume recorded runs from distributed checkpoints, and on other nodes and meshes.

A recording holds the results that its release got, and the tests compare theirs with them.
"""

import gradwire.torch
import torch
from compatibility import scenarios

SPEC = "dgc(keep=0.1,defaults=plain)"  # It keeps both residuals and momenta.


def results(rank, world, files, adjust=lambda _: None):
    """Return the results of the next steps on 2 or 4 ranks, by the name of the move.

    adjust: called with each state or optimizer once it is loaded.
    """
    import torch.distributed.checkpoint as dcp

    found = {}

    def finish(name, state, advance):
        adjust(state)
        found[name] = advance(scenarios.AFTER)
        state.close()

    def recorded(name, old_rank):
        return torch.load(files / f"{name}-{old_rank}.pt", weights_only=True)[SPEC]

    for replicas in range(2, world + 1, 2):
        state, advance = scenarios.hsdp(SPEC, rank, replicas)
        dcp.load({"hook": state}, checkpoint_id=files / "hsdp-dcp")
        finish(f"hsdp with {replicas} replicas", state, advance)

    state, advance = scenarios.shared_nodes(SPEC, rank)
    dcp.load({"hook": state}, checkpoint_id=files / "shared_nodes-dcp")
    finish("nodes", state, advance)

    state, advance = scenarios.shared_nodes(SPEC, rank)
    saved = [recorded("shared_nodes", old)[0] for old in range(4)]
    state.load_state_dict(gradwire.torch.merge_states(saved, rank, world))
    finish("merged nodes", state, advance)

    saved = recorded("sharded_optimizer", 0)
    optimizer, advance = scenarios.sharded_optimizer(SPEC, rank, saved["before"])
    optimizer.load_state_dict(saved["whole"])
    finish("optimizer", optimizer, lambda steps: advance(steps)["weight"])
    return found


def fsdp_results(rank, world, files, adjust=lambda _: None):
    """The same for plain FSDP2, which was saved on two nodes of two ranks."""
    import torch.distributed.checkpoint as dcp

    found = {}
    for per_node in range(1, world // 2 + 1):
        state, advance = scenarios.fsdp_sgd(SPEC, rank, per_node=per_node)
        dcp.load({"hook": state}, checkpoint_id=files / "fsdp_sgd_by_node-dcp")
        adjust(state)
        found[f"{per_node} per node"] = advance(scenarios.AFTER)
        state.close()
    return found
