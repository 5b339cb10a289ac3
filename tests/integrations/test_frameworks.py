"""The Trainer, Lightning and Accelerate integrations, with the real packages on two ranks."""

import contextlib
import copy
import csv
import importlib.util
import io
import runpy
import unittest
from pathlib import Path

import gradwire
import pytest
import torch
import torch.distributed as dist
from gradwire.integrations._attachment import Attachment
from lossy_training import Net, batch, bits, train, wrapped
from ranks import act_as_launcher, run_ranks, successes

pytestmark = pytest.mark.timeout(300)

LOSSY = ["topk(keep=0.05,defaults=plain)", "dgc(keep=0.05,defaults=plain)", "onebit(dense_below=0)"]
ROWS = [{"x": x, "y": y} for step in range(12) for x, y in zip(*batch(0, step), strict=True)]


def needs(package):
    return pytest.mark.skipif(not importlib.util.find_spec(package), reason=f"needs {package}")


def check_runs(run, folder):
    """run(spec, output, earlier output to resume from) returns weights and logged rows."""
    plain, _ = run(None, folder / "plain", None)
    for spec in ["lossless", *LOSSY]:
        output = folder / spec.partition("(")[0]
        weights, logged = run(spec, output, None)
        dist.barrier()
        assert (weights == plain) == (spec == "lossless")
        assert run(spec, output / "again", output)[0] == weights, spec
        if dist.get_rank() == 0:
            row = next(row for row in logged if row.get("gradwire/sent_bytes"))
            fraction = float(row["gradwire/size_fraction"])
            dense = sum(map(len, weights))
            assert float(row["gradwire/sent_bytes"]) == pytest.approx(fraction * dense, rel=1e-4)
            assert fraction < (1 if spec == "lossless" else 0.2)
            assert float(row["gradwire/encode_ms"]) > 0
    with unittest.TestCase().assertLogs("gradwire", "WARNING") as logs:
        run(LOSSY[0], folder / "late", folder / "plain")
    assert "the checkpoint has no gradwire state" in "".join(logs.output)


def check_trainer(rank, world, folder):
    act_as_launcher(rank, world)
    from gradwire.integrations.transformers import GradwireCallback
    from transformers import Trainer, TrainerCallback, TrainingArguments

    def run(spec, output, earlier):
        logged = []

        class Reporter(TrainerCallback):
            def on_log(self, args, state, control, logs, **kwargs):
                logged.append(dict(logs))

        steps = {"max_steps": 6, "save_steps": 3, "logging_steps": 2}
        arguments = TrainingArguments(
            output, use_cpu=True, gradient_accumulation_steps=2, disable_tqdm=True, **steps
        )
        trainer = Trainer(Net(), arguments, train_dataset=ROWS, callbacks=[Reporter()])
        if spec:
            trainer.add_callback(GradwireCallback(trainer, spec))
        trainer.train(earlier and str(earlier / "checkpoint-3"))
        weights = bits(trainer.model)
        if earlier and earlier.name == "topk":  # one Trainer may train twice
            trainer.train(str(earlier / "checkpoint-3"))
            assert bits(trainer.model) == weights
        return weights, logged

    check_runs(run, folder)
    with pytest.raises(gradwire.ArgumentError, match="expected a Trainer, got str"):
        GradwireCallback("topk")

    example = runpy.run_path(str(Path(__file__).parents[2] / "examples/trainer.py"))["train"]
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        example([f"--output={folder}"])
        dist.barrier()
        example([f"--output={folder}", f"--resume={folder}/checkpoint-10"])
    return [line for line in printed.getvalue().splitlines() if line.startswith("hash")]


@needs("transformers")
@needs("accelerate")
def test_trainer_and_its_example_log_and_resume_bit_for_bit(tmp_path):
    (unbroken, resumed), _ = successes(run_ranks(check_trainer, 2, tmp_path))
    assert unbroken == resumed


def check_lightning(rank, world, folder):
    act_as_launcher(rank, world)
    for package in ("lightning.pytorch", "pytorch_lightning"):
        check_lightning_package(importlib.import_module(package), folder / package)


def check_lightning_package(pl, folder):
    from gradwire.integrations.lightning import GradwireCallback

    class Module(Net, pl.LightningModule):
        def training_step(self, rows):
            return self(**rows)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)

    def run(spec, output, earlier):
        module = Module()
        callbacks = [GradwireCallback(spec)] if spec else []
        trainer = pl.Trainer(
            accelerator="cpu",
            devices=2,
            strategy="ddp",
            max_epochs=2,
            accumulate_grad_batches=2,
            callbacks=[*callbacks, pl.callbacks.ModelCheckpoint(output, "{epoch}", save_top_k=-1)],
            logger=pl.loggers.CSVLogger(output, name="", version=""),
            log_every_n_steps=1,
            use_distributed_sampler=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        loader = torch.utils.data.DataLoader(ROWS[dist.get_rank() :: 2], 16)
        trainer.fit(module, loader, ckpt_path=earlier and earlier / "epoch=0.ckpt")
        trainer.save_checkpoint(output / "after-fit.ckpt")
        assert all(copy.deepcopy(callback).hook_state is None for callback in callbacks)
        lines = (output / "metrics.csv").read_text().splitlines() if spec else []
        return bits(module), list(csv.DictReader(lines))

    check_runs(run, folder)


@needs("lightning")
def test_lightning_logs_and_resumes_bit_for_bit(tmp_path):
    assert successes(run_ranks(check_lightning, 2, tmp_path)) == [None, None]


def check_accelerate(rank, world, folder):
    act_as_launcher(rank, world)
    from accelerate import Accelerator
    from accelerate.tracking import GeneralTracker
    from gradwire.integrations.accelerate import attach

    def run(spec, output, earlier):
        logged = []

        class Tracker(GeneralTracker):
            name, requires_logging_directory, tracker = "list", False, None

            def log(self, values, step):
                logged.append(values)

        accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2, log_with=Tracker())
        accelerator.init_trackers("test")
        model = Net()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        model, optimizer = accelerator.prepare(model, optimizer)
        if spec:
            attach(accelerator, model, spec)
        if earlier:
            accelerator.load_state(earlier)
        for step in range(6 if earlier else 0, 12):
            with accelerator.accumulate(model):
                accelerator.backward(model(*batch(rank, step))["loss"])
                optimizer.step()
                optimizer.zero_grad()
            accelerator.log({"step": step}, step=step)
            if step == 5:
                accelerator.save_state(output)
        return bits(model), logged

    check_runs(run, folder)


@needs("accelerate")
def test_accelerate_logs_and_resumes_bit_for_bit(tmp_path):
    assert successes(run_ranks(check_accelerate, 2, tmp_path)) == [None, None]


def resume_and_save(rank, world, folder):
    attachment, model = Attachment("topk", {}), wrapped()
    attachment.attach(model)
    attachment.load(folder)
    train(model, rank, range(2), plain=False)
    attachment.save(folder)
    return attachment.state.stats().steps


def test_state_files_follow_the_number_of_ranks_and_a_damaged_one_is_an_error(tmp_path):
    for world, steps in [(3, 2), (2, 4), (3, 6)]:
        assert run_ranks(resume_and_save, world, tmp_path) == [steps] * world
    (tmp_path / "gradwire_state_1.pt").unlink()
    assert run_ranks(resume_and_save, 2, tmp_path) == [8, 8]
    (tmp_path / "gradwire_state_0.pt").write_bytes(b"damaged")
    for failure in run_ranks(resume_and_save, 3, tmp_path):
        assert failure.kind == "FileError"
        assert "remove gradwire*_state_*.pt" in failure.message
    for path in tmp_path.glob("gradwire*_state_*.pt"):
        path.unlink()
    assert run_ranks(resume_and_save, 2, tmp_path) == [2, 2]


def test_a_single_process_only_checks_the_spec(tmp_path):
    attachment = Attachment("topk", {})
    attachment.attach(Net())
    attachment.save(tmp_path)
    attachment.load(tmp_path)
    assert (attachment.state, attachment.metrics(), list(tmp_path.iterdir())) == (None, {}, [])
    with pytest.raises(gradwire.ArgumentError, match="topk"):
        Attachment("topk(kep=0.1)", {})
