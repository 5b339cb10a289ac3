"""Lightning, the Trainer and Accelerate with the model on an accelerator and an NCCL-like group."""

import os

import accelerator
import pytest
import ranks
import torch
import torch.distributed as dist
from lossy_training import Net, batch

from testbed.accelerator import simulation

pytestmark = pytest.mark.timeout(300)

SPECS = ["lossless", "topk(keep=0.05,defaults=plain)"]
ROWS = [{"x": x, "y": y} for step in range(8) for x, y in zip(*batch(0, step), strict=True)]


def act_as_launcher(rank, world, device):
    os.environ.update(GRADWIRE_NODE=str(rank))
    ranks.act_as_launcher(rank, world)
    if not accelerator.REAL:  # Accelerate knows its devices by name
        os.environ.update(ACCELERATE_TORCH_DEVICE=str(device))


def check_runs(run, folder):
    """run(spec, output, earlier output to resume from) returns the trained module."""

    def weights(*arguments):
        found = [p.tolist() for p in run(*arguments).parameters()]
        dist.barrier()
        return found

    plain = weights(None, folder / "plain", None)
    for spec in SPECS:
        output = folder / spec.partition("(")[0]
        unbroken = weights(spec, output, None)
        assert (unbroken == plain) == (spec == "lossless")
        assert weights(spec, output / "again", output) == unbroken


def lightning_options(pl, world, device):
    if device.type == "cuda":
        return {"accelerator": "cuda", "strategy": "ddp", "devices": world}

    class Device(pl.accelerators.CPUAccelerator):
        def setup_device(self, device):
            pass

    class Strategy(pl.strategies.DDPStrategy):
        def determine_ddp_device_ids(self):
            return None  # with any, Lightning asks for a CUDA stream

    return {"strategy": Strategy(Device(), [device] * world), "devices": world}


def check_lightning(rank, world, device, folder):
    act_as_launcher(rank, world, device)
    import lightning.pytorch as pl
    from gradwire.integrations.lightning import GradwireCallback

    class Module(Net, pl.LightningModule):
        def training_step(self, rows):
            assert rows["x"].device == device
            return self(**rows)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)

    class Callback(GradwireCallback):
        def on_save_checkpoint(self, trainer, module, checkpoint):
            simulation.take_collectives()
            super().on_save_checkpoint(trainer, module, checkpoint)
            assert not simulation.take_collectives()
            if rank == 0 and "lossy" in checkpoint["gradwire"][0]:
                first, second = (state["lossy"] for state in checkpoint["gradwire"])
                assert not torch.equal(first, second)

    def run(spec, output, earlier):
        module = Module()
        callbacks = [Callback(spec)] if spec else []
        trainer = pl.Trainer(
            **lightning_options(pl, world, device),
            max_epochs=2,
            callbacks=[*callbacks, pl.callbacks.ModelCheckpoint(output, "{epoch}", save_top_k=-1)],
            logger=False,
            use_distributed_sampler=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        loader = torch.utils.data.DataLoader(ROWS[rank::world], 16)
        trainer.fit(module, loader, ckpt_path=earlier and earlier / "epoch=0.ckpt")
        return module

    check_runs(run, folder)


def test_lightning_gathers_its_checkpoint_on_the_host_and_resumes(tmp_path):
    pytest.importorskip("lightning")
    accelerator.run(check_lightning, 2, tmp_path)


def check_trainer(rank, world, device, folder):
    from gradwire.integrations.transformers import GradwireCallback
    from transformers import Trainer, TrainingArguments

    def run(spec, output, earlier):
        options = {"max_steps": 4, "save_steps": 2, "use_cpu": not accelerator.REAL}
        arguments = TrainingArguments(output, disable_tqdm=True, **options)
        trainer = Trainer(Net(), arguments, train_dataset=ROWS)
        if spec:
            trainer.add_callback(GradwireCallback(trainer, spec))
        trainer.train(earlier and str(earlier / "checkpoint-2"))
        assert next(trainer.model.parameters()).device == device
        return trainer.model

    check_runs(run, folder)


def check_accelerate(rank, world, device, folder):
    from accelerate import Accelerator
    from accelerate.state import AcceleratorState
    from gradwire.integrations.accelerate import attach

    def run(spec, output, earlier):
        AcceleratorState._reset_state()  # which refuses cpu=True a second time on a device
        launched = Accelerator(cpu=not accelerator.REAL)
        model = Net()
        model, optimizer = launched.prepare(model, torch.optim.SGD(model.parameters(), lr=0.1))
        if spec:
            attach(launched, model, spec)
        if earlier:
            launched.load_state(earlier, map_location="cpu")
        batches = [[part.to(device) for part in batch(rank, step)] for step in range(6)]
        for step in range(2 if earlier else 0, 6):
            simulation.take_waits()
            optimizer.zero_grad()
            launched.backward(model(*batches[step])["loss"])
            optimizer.step()
            waiting = {wait.thread for wait in simulation.take_waits()}
            assert step < 5 or waiting <= {"gradwire-staging_0"}
            if step == 1:
                launched.save_state(output)
        return model

    check_runs(run, folder)


def check_hugging_face(rank, world, device, folder):
    act_as_launcher(rank, world, device)
    check_trainer(rank, world, device, folder / "trainer")
    check_accelerate(rank, world, device, folder / "accelerate")


def test_the_trainer_and_accelerate_resume(tmp_path):
    pytest.importorskip("accelerate")
    accelerator.run(check_hugging_face, 2, tmp_path, backend=accelerator.WITH_GLOO)
