"""The training scripts. Each saves or resumes a job through one integration's public interface."""

import os

import gradwire.torch
import lightning
import torch
import torch.distributed.checkpoint as dcp
import transformers
from accelerate import Accelerator
from accelerate.state import AcceleratorState
from accelerate.utils import ProjectConfiguration
from gradwire.integrations.accelerate import attach
from gradwire.integrations.lightning import GradwireCallback as LightningCallback
from gradwire.integrations.transformers import GradwireCallback as TrainerCallback
from ranks import act_as_launcher
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.nn.parallel import DistributedDataParallel


def run(job):
    act_as_launcher(job.rank, job.world)
    if job.scenario.local_disks:
        os.environ["LOCAL_RANK"] = str(job.nodes[: job.rank].count(job.nodes[job.rank]))
    AcceleratorState._reset_state(reset_partial_state=True)
    scripts = {
        "Accelerate": with_accelerate,
        "Trainer": with_trainer,
        "Lightning": with_lightning,
        "own files": with_files,
        "rank 0's file": with_files,
        "DCP": with_dcp,
        "DCP with FSDP2": with_dcp,
    }
    scripts[job.scenario.integration](job)


def attached(job):
    is_sharded = "FSDP2" in job.scenario.integration
    model = job.module if is_sharded else DistributedDataParallel(job.module)
    state = gradwire.torch.attach(model, job.scenario.spec, optimizer=job.optimizer, **job.options)
    job.cleanup.callback(state.close)
    return model, state


def with_files(job):
    model, state = attached(job)
    parts = model, job.optimizer, state

    def load():
        files = [torch.load(job.folder / str(rank)) for rank in range(len(job.scenario.before))]
        own = files[0]
        if job.scenario.integration == "own files" and len(files) == job.world:
            own = files[job.rank]
        elif job.scenario.integration == "own files":
            own[2] = gradwire.torch.merge_states([one[2] for one in files], job.rank, job.world)
        for part, saved in zip(parts, own, strict=True):
            part.load_state_dict(saved)

    if job.resumes:
        job.load_in_order(load)
    job.train(model, job.optimizer)
    if not job.resumes:
        torch.save([part.state_dict() for part in parts], job.folder / str(job.rank))


def with_dcp(job):
    model, state = attached(job)

    def parts():
        weights, optimizer = get_state_dict(model, job.optimizer)
        return {"model_state_dict": weights, "optim_state_dict": optimizer, "gradwire": state}

    if job.resumes:
        dcp.load(loaded := parts(), checkpoint_id=job.folder)
        del loaded["gradwire"]
        set_state_dict(model, job.optimizer, **loaded)
    job.train(model, job.optimizer)
    if not job.resumes:
        dcp.save(parts(), storage_writer=dcp.FileSystemWriter(job.folder, sync_files=False))


def with_accelerate(job):
    project = ProjectConfiguration(save_on_each_node=job.scenario.local_disks)
    accelerator = Accelerator(cpu=True, project_config=project)
    model, optimizer = accelerator.prepare(job.module, job.optimizer)
    job.cleanup.callback(attach(accelerator, model, job.scenario.spec, **job.options).close)
    if job.resumes:
        job.load_in_order(lambda: accelerator.load_state(job.folder))
    job.train(model, optimizer, accelerator.backward)
    if not job.resumes:
        accelerator.save_state(job.folder)


class Trainer(transformers.Trainer):
    def training_step(self, model, *_):
        self.job.compute_gradients(self.state.global_step, model, self.accelerator.backward)
        return torch.zeros(())


def with_trainer(job):
    arguments = transformers.TrainingArguments(
        job.folder,
        use_cpu=True,
        max_steps=job.steps.stop,
        max_grad_norm=0,
        lr_scheduler_type="constant",
        save_strategy="no" if job.resumes else "steps",
        save_on_each_node=job.scenario.local_disks,
        disable_tqdm=True,
    )
    rows = [{"input": 0}] * 512
    trainer = Trainer(job.module, arguments, train_dataset=rows, optimizers=(job.optimizer, None))
    trainer.job = job
    trainer.add_callback(callback := TrainerCallback(trainer, job.scenario.spec, **job.options))
    job.cleanup.callback(lambda: callback.hook_state and callback.hook_state.close())
    trainer.train(job.resumes)


class Module(lightning.LightningModule):
    def __init__(self, job):
        super().__init__()
        self.job, self.layers = job, job.module
        self.automatic_optimization = False

    def training_step(self, _):
        self.job.compute_gradients(self.global_step, self.layers, self.manual_backward)
        self.optimizers().step()

    def configure_optimizers(self):
        return self.job.optimizer


def with_lightning(job):
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=job.world,
        strategy="ddp",
        max_epochs=1 + job.resumes,
        callbacks=[LightningCallback(job.scenario.spec, **job.options)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    path = job.folder / "last.ckpt"
    batches = torch.utils.data.DataLoader(range(len(job.steps) * job.world))
    trainer.fit(Module(job), batches, ckpt_path=path if job.resumes else None)
    if not job.resumes:
        trainer.save_checkpoint(path)
