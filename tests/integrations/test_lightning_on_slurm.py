"""Without residuals, Lightning's handler of Slurm's signal saves without the other ranks."""

import os
import signal
from unittest import mock

import pytest
import torch
from lossy_training import Net, batch, bits
from ranks import act_as_launcher, run_ranks, successes

pytestmark = pytest.mark.timeout(300)


def check_requeue(rank, world, folder, spec, options):
    act_as_launcher(rank, world)
    from gradwire.integrations.lightning import GradwireCallback
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.plugins.environments import SLURMEnvironment
    from lightning.pytorch.strategies import DDPStrategy

    slurm = {"NTASKS": world, "NTASKS_PER_NODE": world, "JOB_NAME": "job", "JOB_ID": 1}
    slurm |= {"NODEID": 0, "PROCID": rank, "LOCALID": rank}
    os.environ |= {f"SLURM_{key}": str(value) for key, value in slurm.items()}
    os.environ["PATH"] = f"{folder}:{os.environ['PATH']}"

    class Module(Net, LightningModule):
        def training_step(self, _):
            if (rank, self.global_step) == (0, 3) and self.trainer.ckpt_path is None:
                # The other ranks wait in backward(). Lightning's own barrier, which follows the
                # writing of the file, would hang with or without gradwire.
                with mock.patch.object(self.trainer.strategy, "barrier"):
                    signal.raise_signal(signal.SIGUSR1)
            return self(*batch(rank, self.global_step))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)

    def fit():
        trainer = Trainer(
            accelerator="cpu",
            devices=world,
            strategy=DDPStrategy(bucket_cap_mb=0.001),
            plugins=[SLURMEnvironment()],
            callbacks=[GradwireCallback(spec, **options)],
            max_steps=6,
            default_root_dir=folder,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(module := Module(), torch.utils.data.DataLoader(range(100)))
        return bits(module), trainer.ckpt_path

    unbroken, _ = fit()
    resumed, path = fit()
    assert str(path).endswith("hpc_ckpt_1.ckpt")
    assert resumed == unbroken


@pytest.mark.parametrize(
    ("world", "spec", "options"),
    [(2, "qsgd", {}), (2, "blockwise", {}), (4, "qsgd", {"nodes": [0, 0, 1, 1]})],
)
def test_a_requeued_job_resumes_bit_for_bit_from_rank_0s_file(tmp_path, world, spec, options):
    pytest.importorskip("lightning")
    (tmp_path / "scontrol").write_text("#!/bin/sh\n")
    (tmp_path / "scontrol").chmod(0o755)
    successes(run_ranks(check_requeue, world, tmp_path, spec, options))
