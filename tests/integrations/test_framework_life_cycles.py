"""Calls that one rank may make alone stay so, and models come and go as without gradwire."""

import contextlib
import gc
import unittest
import weakref

import gradwire.torch
import pytest
import torch
import torch.distributed as dist
from gradwire.integrations._attachment import Attachment
from guides import run_guide
from lossy_training import STATEFUL, Net, batch, bits, loss_of, make_module, train, wrapped
from ranks import act_as_launcher, run_ranks, successes
from torch.distributed.fsdp import fully_shard

pytestmark = pytest.mark.timeout(300)


def prepared(accelerator, spec):
    from gradwire.integrations.accelerate import attach

    model = make_module()
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
    attach(accelerator, model, spec)
    train(model, dist.get_rank(), range(2), plain=True, optimizer=optimizer)
    return model


def check_accelerate(rank, world, folder):
    act_as_launcher(rank, world)
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    released = weakref.ref(next(prepared(accelerator, "topk").parameters()))
    accelerator.free_memory()
    gc.collect()
    assert released() is None
    prepared(accelerator, "powersgd")
    if accelerator.is_main_process:
        accelerator.save_state(folder)
        accelerator.load_state(folder)
        assert [path.name for path in folder.glob("gradwire*")] == ["gradwire_state_0.pt"]
    accelerator.wait_for_everyone()
    accelerator.load_state(folder)


def test_accelerate_frees_a_model_and_lets_the_main_process_save_and_load_alone(tmp_path):
    pytest.importorskip("accelerate")
    successes(run_ranks(check_accelerate, 2, tmp_path, group_timeout_s=60))


def check_main_process_save(rank, world, folder, specs, options):
    case, weights = unittest.TestCase(), []
    for spec in specs:
        saving, loading = Attachment(spec, options), Attachment(spec, options)
        saving.attach(model := wrapped())
        train(model, rank, range(2), plain=True)
        saving.save(folder)  # what the others leave here is out of date at the next save
        train(model, rank, range(2, 4), plain=True)
        if rank == 0:
            saving.save(folder)
        dist.barrier()
        loading.attach(model := wrapped())
        loses_residuals = rank > 0 and spec != "qsgd"
        with (case.assertLogs if loses_residuals else case.assertNoLogs)("gradwire", "WARNING"):
            loading.load(folder)
        train(model, rank, range(4, 7), plain=True)
        assert loading.state.stats().steps == 7
        weights.append(bits(model))
    return weights


@pytest.mark.parametrize(
    ("world", "specs", "options"),
    [
        (2, [*STATEFUL, "topk", "powersgd", "qsgd", "lgc", "lgreco"], {}),
        (4, ["powersgd"], {"local_group": "auto", "nodes": [0, 0, 1, 1]}),
        (3, ["powersgd"], {"local_group": "auto", "nodes": [0, 0, 1]}),
    ],
)
def test_replicas_agree_after_a_save_on_rank_0_alone(tmp_path, world, specs, options):
    first, *rest = successes(run_ranks(check_main_process_save, world, tmp_path, specs, options))
    assert rest == [first] * (world - 1)


def check_sharded(rank, world, folder):
    mesh = dist.init_device_mesh("cpu", (world, 1), mesh_dim_names=("replicas", "shards"))
    attachment = Attachment("powersgd", {})
    attachment.attach(model := fully_shard(make_module(), mesh=mesh))

    def save_on(savers):
        train(model, rank, range(2), plain=True)
        if rank in savers:
            attachment.save(folder)
        dist.barrier()

    save_on([0, 1, 2])
    save_on([0, 2])
    with pytest.raises(gradwire.FileError, match="rank 1 is missing, or from another"):
        attachment.load(folder)
    save_on([0])
    case = unittest.TestCase()
    with (case.assertLogs if rank else case.assertNoLogs)("gradwire", "WARNING"):
        attachment.load(folder)
    train(model, rank, range(2), plain=True)


def test_a_sharded_model_refuses_an_outdated_file_unless_rank_0_has_saved_alone(tmp_path):
    successes(run_ranks(check_sharded, 3, tmp_path, group_timeout_s=60))


def check_trainer(rank, world, folder):
    act_as_launcher(rank, world)
    from gradwire.integrations.transformers import GradwireCallback
    from transformers import Trainer, TrainingArguments

    rows = [{"x": x, "y": y} for step in range(4) for x, y in zip(*batch(0, step), strict=True)]
    weights = []
    for resume in (None, str(folder / "checkpoint-2")):
        model = Net()
        optimizer = gradwire.torch.ShardedOptimizer(torch.optim.AdamW, model.parameters())
        arguments = TrainingArguments(
            folder, use_cpu=True, max_steps=4, save_steps=2, disable_tqdm=True
        )
        trainer = Trainer(model, arguments, train_dataset=rows, optimizers=(optimizer, None))
        trainer.add_callback(GradwireCallback(trainer))
        trainer.train(resume)
        dist.barrier()
        weights.append(bits(model))
        assert optimizer.state_dict()["state"]  # on all ranks, as a second stage asks for it
    assert weights[0] == weights[1]


def test_the_trainer_saves_and_resumes_a_sharded_optimizer(tmp_path):
    pytest.importorskip("transformers")
    successes(run_ranks(check_trainer, 2, tmp_path, group_timeout_s=60))


def test_the_guides_script_logs_its_bytes(tmp_path):
    pytest.importorskip("transformers")
    assert "gradwire/sent_bytes" in run_guide("integrations", tmp_path)[0]


def check_fabric(rank, world):
    act_as_launcher(rank, world)
    from lightning.fabric import Fabric

    fabric = Fabric(accelerator="cpu", devices=world, strategy="ddp")
    fabric.launch()
    for spec in ("lossless", "topk"):
        module, expected = make_module(), wrapped()
        model, optimizer = fabric.setup(module, torch.optim.AdamW(module.parameters()))
        state = gradwire.torch.attach(model, spec, optimizer=optimizer)
        for step in range(3):
            optimizer.zero_grad()
            fabric.backward(loss_of(model, rank, step))
            optimizer.step()
        plain = torch.optim.AdamW(expected.parameters())
        if spec != "lossless":
            gradwire.torch.attach(expected, spec, optimizer=plain)
        train(expected, rank, range(3), plain=True, optimizer=plain)
        assert (bits(module), state.stats().steps) == (bits(expected), 3)


def test_fabric_trains_like_ddp():
    pytest.importorskip("lightning")
    successes(run_ranks(check_fabric, 2, group_timeout_s=60))


def check_second_trainer(rank, world):
    act_as_launcher(rank, world)
    from gradwire.integrations.lightning import GradwireCallback
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.layer = torch.nn.Linear(8, 8)

        def configure_model(self):
            if type(self.layer) is torch.nn.Linear:
                fully_shard(self.layer, mesh=self.device_mesh["data_parallel"])

        def training_step(self, x):
            return self.layer(x).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    def fit(stages):
        module, options = Module(), {"logger": False, "enable_checkpointing": False}
        for callbacks in stages:
            options |= {"strategy": ModelParallelStrategy(world, 1), "callbacks": [*callbacks]}
            trainer = Trainer(accelerator="cpu", devices=world, max_epochs=1, **options)
            trainer.fit(module, torch.utils.data.DataLoader(torch.randn(16, 8), 4))
        return module.layer.weight.full_tensor().tolist()

    first, second = GradwireCallback(), GradwireCallback()
    assert fit([[first], [second], [first]]) == fit([[]] * 3)
    assert first.hook_state.stats().steps == second.hook_state.stats().steps == 2


def test_further_lightning_trainers_take_over_a_sharded_module():
    pytest.importorskip("lightning")
    successes(run_ranks(check_second_trainer, 2))


def check_distributed_checkpoint(rank, world, folder):
    act_as_launcher(rank, world)
    from gradwire.integrations.lightning import GradwireCallback
    from lightning.pytorch import LightningModule, Trainer
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.layer = torch.nn.Linear(256, 256)

        def configure_model(self):
            if type(self.layer) is torch.nn.Linear:
                fully_shard(self.layer, mesh=self.device_mesh["data_parallel"])

        def validation_step(self, _):
            if self.fails:
                raise ZeroDivisionError

        def training_step(self, _):
            random = torch.Generator().manual_seed(world * self.global_step + rank)
            return self.layer(torch.randn(4, 256, generator=random)).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    def fit(epochs, resumes_from=None, validates=None, fails=False):
        module = Module()
        module.fails = fails
        trainer = Trainer(
            accelerator="cpu",
            devices=world,
            max_epochs=epochs,
            strategy=ModelParallelStrategy(world, 1),
            callbacks=[GradwireCallback("topk", nodes=[0, 1])],
            logger=False,
            enable_checkpointing=False,
            inference_mode=False,
        )
        if validates is not None:
            with contextlib.suppress(ZeroDivisionError):
                trainer.validate(module, torch.utils.data.DataLoader(range(2)), ckpt_path=validates)
        trainer.fit(module, torch.utils.data.DataLoader(range(4)), ckpt_path=resumes_from)
        return trainer, module.layer.weight.full_tensor()

    trainer, _ = fit(1)
    trainer.save_checkpoint(folder / f"of_rank_{rank}")
    assert "save_checkpoint" not in vars(trainer.strategy)
    saved = folder / "of_rank_0"
    residual_bytes = 4 * 256**2
    assert (saved / "meta.pt").stat().st_size < residual_bytes / 10
    assert (saved / f"gradwire_state_{rank}.pt").stat().st_size < 1.1 * residual_bytes
    assert torch.equal(fit(2, saved)[1], fit(2)[1])
    for fails in (False, True):  # A checkpoint that was only validated is not resumed.
        trainer, _ = fit(1, validates=saved, fails=fails)
        assert trainer.callbacks[0].hook_state.stats().steps == 2


def test_a_distributed_checkpoint_of_lightning_has_a_file_for_each_ranks_residuals(tmp_path):
    pytest.importorskip("lightning")
    successes(run_ranks(check_distributed_checkpoint, 2, tmp_path))
