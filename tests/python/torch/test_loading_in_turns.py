"""Under DDP, ranks may load their files one after another, whatever their nodes and disks."""

import io

import pytest
import torch
import torch.distributed as dist
from gradwire.integrations._attachment import Attachment
from gradwire.torch import attach
from loops import logged_warnings
from lossy_training import bits, train, wrapped
from ranks import run_ranks, successes

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

TOPK = "topk(keep=0.05,values=f32,defaults=plain)"
LOW_RANK = "acpsgd(matrix_rank=2,defaults=plain)"


def in_turns(load):
    for turn in range(dist.get_world_size()):
        if turn == dist.get_rank():
            load()
        dist.barrier()


def mean_residual(model, state):
    """A pass without a gradient delivers it."""
    state.set_keep(1.0)
    model.zero_grad()
    (0 * model(torch.ones(1, 32)).sum()).backward()
    return torch.cat([p.grad.flatten() for p in model.parameters()]).tolist()


def job(rank, world, spec, nodes, folder, resumes):
    """folder: "{}" in it stands for the node."""
    attachment = Attachment(spec, {"nodes": nodes, "local_group": "auto"})
    attachment.attach(model := wrapped())
    folder = folder.format(nodes[rank])
    with logged_warnings() as said:
        if resumes:
            in_turns(lambda: attachment.load(folder))
        if not resumes or spec != TOPK:
            train(model, rank, range(3), plain=True)
    if not resumes:
        attachment.save(folder)
    return mean_residual(model, attachment.state) if spec == TOPK else (bits(model), said)


def run_job(spec, nodes, folder, resumes):
    return successes(
        run_ranks(job, len(nodes), spec, nodes, str(folder), resumes, group_timeout_s=30)
    )


@pytest.mark.parametrize(
    ("before", "after"),
    [([0, 0], [0, 0, 1, 1]), ([0, 0, 1, 1], [0, 1, 2, 3]), ([0, 0, 1, 1], [0, 0, 1])],
)
def test_files_on_a_shared_disk_keep_their_residuals_on_other_nodes(tmp_path, before, after):
    expected = torch.tensor(run_job(TOPK, before, tmp_path, False)[0])
    assert expected.any()
    for found in run_job(TOPK, after, tmp_path, True):
        torch.testing.assert_close(torch.tensor(found), expected)


@pytest.mark.parametrize(
    ("before", "after"), [([0, 1, 2], [0, 1]), ([0, 0, 1, 1], [0, 1]), ([0, 0, 1], [0, 1, 1])]
)
def test_replicas_stay_identical_after_a_resume_from_local_disks(tmp_path, before, after):
    run_job(LOW_RANK, before, tmp_path / "{}", False)
    results = run_job(LOW_RANK, after, tmp_path / "{}", True)
    for weights, said in results:
        assert weights == results[0][0]
        assert ["start at zero" in line for line in said] == [True]


def test_a_method_without_residuals_resumes_on_larger_nodes(tmp_path):
    run_job("qsgd", [0, 1], tmp_path, False)
    results = run_job("qsgd", [0, 0, 1, 1], tmp_path, True)
    assert results == [(results[0][0], [])] * 4


def check_own_file(rank, world):
    def start(nodes, earlier=None):
        state = attach(model := wrapped(), TOPK, nodes=nodes, local_group="auto")
        if earlier is not None:
            torch.save(earlier.state_dict(), file := io.BytesIO())
            file.seek(0)
            in_turns(lambda: state.load_state_dict(torch.load(file, weights_only=True)))
        return model, state

    first = start([0, 0])
    train(first[0], rank, range(3), plain=True)
    second = start([0, 1], first[1])
    third = start([0, 1], second[1])
    expected = torch.tensor(mean_residual(*first))
    assert expected.any()
    for later in (second, third):
        torch.testing.assert_close(torch.tensor(mean_residual(*later)), expected)


def test_a_ranks_own_state_loads_on_other_nodes_and_may_be_saved_again_at_once():
    successes(run_ranks(check_own_file, 2, group_timeout_s=30))
