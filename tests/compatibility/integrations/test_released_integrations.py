"""The released checkpoints of gradwire.integrations resume.

It needs the frameworks, so `make test-integrations` runs it.
"""

import pytest
import ranks
import torch
from compatibility import lightning_run, scenarios
from compatibility.releases import checkpoints_since, since
from ranks import run_ranks, successes

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of the frameworks' imports

# Importing it takes far longer than a test, and every rank would repeat that.
ranks.PRELOADED += ["lightning.pytorch"]


def resume_lightning(rank, world, files):
    assert (files / f"hook-lightning/gradwire_state_{rank}.pt").is_file()
    _, state, found = lightning_run.fit(rank, world, scenarios.AFTER, files / "hook-lightning")
    expected = torch.load(files / f"lightning-{rank}.pt", weights_only=True)
    assert state.stats().steps == scenarios.AFTER.stop
    assert torch.equal(found.view(torch.int32), expected.view(torch.int32))


@checkpoints_since("0.8.0")
def test_lightning_trainers_resume_from_a_file_for_each_rank(files):
    successes(run_ranks(resume_lightning, 2, files))


def resume_lightning_without_residuals(rank, world, files, release):
    expected = torch.load(files / f"lightning-ddp-{rank}.pt", weights_only=True)
    assert expected
    for name in expected:
        spec, path = lightning_run.WITHOUT_RESIDUALS[name], files / f"lightning-{name}.ckpt"
        _, state, found = lightning_run.fit_ddp(rank, world, spec, scenarios.AFTER, path)
        assert state.stats().steps == scenarios.AFTER.stop, name
        replicas = [torch.empty_like(found) for _ in range(world)]
        torch.distributed.all_gather(replicas, found)
        assert torch.equal(*replicas), name
        # The thresholds of sidco differ between ranks, and 0.13.0 did not save those of rank 1.
        if (name, release) != ("sidco", "0.13.0"):
            assert torch.equal(found.view(torch.int32), expected[name].view(torch.int32)), name


@since("0.13.0")
def test_lightning_trainers_resume_methods_without_residuals(files, release):
    successes(run_ranks(resume_lightning_without_residuals, 2, files, release))
