"""Runs of Lightning's Trainer, on a sharded model and under DDP."""

import torch
from compatibility import scenarios
from ranks import act_as_launcher

#: For these specs, release 0.13.0 saved only rank 0's state. Later releases save every rank's if
#: the method has warm starts. The keys name the checkpoints.
WITHOUT_RESIDUALS = {
    "qsgd": "qsgd",
    "topk": "topk(keep=0.1,feedback=false,force=true)",
    **scenarios.WARM_STARTS,
}


def fit(rank, world, steps, checkpoint=None):
    """Train until the end of ``steps``. Return the trainer, the hook's state and the weights.

    The model is sharded, so its checkpoint has a file for each rank.
    """
    act_as_launcher(rank, world)
    from gradwire.integrations.lightning import GradwireCallback
    from lightning.pytorch.strategies import ModelParallelStrategy

    callback = GradwireCallback("topk(keep=0.1)", nodes=list(range(world)))
    trainer, parameters = _fit(rank, steps, checkpoint, ModelParallelStrategy(world, 1), callback)
    return trainer, callback.hook_state, torch.cat([p.full_tensor().flatten() for p in parameters])


def fit_ddp(rank, world, spec, steps, checkpoint=None):
    """Like ``fit``, but under DDP, whose checkpoint is a single file."""
    act_as_launcher(rank, world)
    from gradwire.integrations.lightning import GradwireCallback

    callback = GradwireCallback(spec)
    trainer, parameters = _fit(rank, steps, checkpoint, "ddp", callback)
    return trainer, callback.hook_state, torch.cat([p.flatten() for p in parameters])


def _fit(rank, steps, checkpoint, strategy, callback):
    from lightning.pytorch import LightningModule, Trainer
    from torch.distributed.fsdp import fully_shard

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.probe = scenarios.Probe()

        def configure_model(self):
            if strategy != "ddp":
                fully_shard(self.probe, mesh=self.device_mesh["data_parallel"])

        def training_step(self, _):
            return self.probe(rank, self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.5)

    module, world = Module(), torch.distributed.get_world_size()
    trainer = Trainer(
        accelerator="cpu",
        devices=world,
        max_epochs=steps.stop,  # Each epoch has one step.
        strategy=strategy,
        callbacks=[callback],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, torch.utils.data.DataLoader(range(world)), ckpt_path=checkpoint)
    return trainer, [p.detach() for p in module.parameters()]
