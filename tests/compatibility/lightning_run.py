"""A run of Lightning's Trainer on a sharded model, whose checkpoint has a file for each rank."""

import torch
from compatibility import scenarios
from ranks import act_as_launcher


def fit(rank, world, steps, checkpoint=None):
    """Train until the end of ``steps``. Return the trainer, the hook's state and the weights."""
    act_as_launcher(rank, world)
    from gradwire.integrations.lightning import GradwireCallback
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.strategies import ModelParallelStrategy
    from torch.distributed.fsdp import fully_shard

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.probe = scenarios.Probe()

        def configure_model(self):
            fully_shard(self.probe, mesh=self.device_mesh["data_parallel"])

        def training_step(self, _):
            return self.probe(rank, self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.5)

    module, callback = Module(), GradwireCallback("topk(keep=0.1)", nodes=list(range(world)))
    trainer = Trainer(
        accelerator="cpu",
        devices=world,
        max_epochs=steps.stop,  # Each epoch has one step.
        strategy=ModelParallelStrategy(world, 1),
        callbacks=[callback],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, torch.utils.data.DataLoader(range(world)), ckpt_path=checkpoint)
    weights = torch.cat([p.detach().full_tensor().flatten() for p in module.parameters()])
    return trainer, callback.hook_state, weights
