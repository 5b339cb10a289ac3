"""Each framework's sockets carry fewer bytes, or the end of its run says that they did not."""

import os
import subprocess
import sys

import pytest
import torch
import torch.distributed as dist
from loops import logged_warnings
from ranks import act_as_launcher, free_port, run_ranks, successes

from testbed.links import open_socket_bytes

pytestmark = pytest.mark.timeout(300)

WIDTH, STEPS = 512, 6
NOTHING = "has compressed nothing"


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer, self.sent = torch.nn.Linear(WIDTH, WIDTH), []

    def forward(self, x):
        dist.barrier()
        self.sent.append(open_socket_bytes())
        return {"loss": self.layer(x).square().mean()}


def rows():
    return [{"x": x} for x in torch.randn(16 * STEPS, WIDTH)]


def with_the_trainer(spec, folder, fault=None, steps=STEPS, earlier=None):
    from gradwire.integrations.transformers import GradwireCallback
    from transformers import Trainer, TrainingArguments

    class Bypassing(Trainer):
        def compute_loss(self, model, *args, **kwargs):
            return super().compute_loss(self.model, *args, **kwargs)

    arguments = TrainingArguments(folder, use_cpu=True, max_steps=steps, disable_tqdm=True)
    trainer = (Bypassing if fault == "bypass" else Trainer)(Net(), arguments, train_dataset=rows())
    if fault in ("not added", "replaced"):
        GradwireCallback(trainer, spec)
    if spec and fault != "not added":
        trainer.add_callback(GradwireCallback(trainer, spec))
    trainer.train(earlier)
    return trainer.model


def with_lightning(spec, folder, fault=None, steps=STEPS):
    import lightning.pytorch as pl
    from gradwire.integrations.lightning import GradwireCallback

    class Module(Net, pl.LightningModule):
        def training_step(self, batch):
            return self(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    class Bypassing(pl.strategies.DDPStrategy):
        def training_step(self, batch):
            return self.lightning_module.training_step(batch)

        def pre_backward(self, loss):
            pass

    trainer = pl.Trainer(
        accelerator="cpu",
        devices=2,
        strategy=Bypassing() if fault else "ddp",
        max_steps=steps,
        callbacks=[GradwireCallback(spec)] if spec else [],
        default_root_dir=folder,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module := Module(), torch.utils.data.DataLoader(rows(), 8))
    return module


def with_accelerate(spec, folder):
    from accelerate import Accelerator
    from gradwire.integrations.accelerate import attach

    accelerator, module = Accelerator(cpu=True), Net()
    loader = torch.utils.data.DataLoader(rows(), 8)
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    model, optimizer, loader = accelerator.prepare(module, optimizer, loader)
    if spec:
        attach(accelerator, model, spec)
    for batch in loader:
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    return module


def with_fabric(spec, folder):
    from gradwire.torch import attach
    from lightning.fabric import Fabric

    fabric, module = Fabric(accelerator="cpu", devices=2, strategy="ddp"), Net()
    fabric.launch()
    model, optimizer = fabric.setup(module, torch.optim.SGD(module.parameters(), lr=0.1))
    if spec:
        attach(model, spec, optimizer=optimizer)
    for batch in fabric.setup_dataloaders(torch.utils.data.DataLoader(rows(), 8)):
        fabric.backward(model(**batch)["loss"])
        optimizer.step()
        optimizer.zero_grad()
    return module


def bytes_of_a_late_step(rank, world, framework, folder):
    act_as_launcher(rank, world)
    os.environ["GRADWIRE_NODE"] = str(rank)  # The ranks of one node would share memory.
    with logged_warnings() as said:
        runs = [globals()[framework](spec, folder).sent for spec in (None, "lossless", "qsgd")]
    assert NOTHING not in "".join(said)
    return [last - before for *_, before, last in runs]


@pytest.mark.parametrize(
    "framework", ["with_the_trainer", "with_lightning", "with_accelerate", "with_fabric"]
)
def test_the_sockets_carry_fewer_bytes(framework, tmp_path):
    for plain, lossless, lossy in successes(
        run_ranks(bytes_of_a_late_step, 2, framework, tmp_path)
    ):
        assert plain > 4 * WIDTH**2
        assert 23 / 32 * plain < lossless < 0.9 * plain  # Only exponents shrink, to about 3 bits.
        assert 0 < lossy < plain / 4


def count_notices(rank, world, folder):
    act_as_launcher(rank, world)

    def notices(run, **options):
        with logged_warnings() as said:
            run("lossless", folder, **options)
        dist.barrier()
        return [text for text in said if NOTHING in text]

    for run, fault, cause in [
        (with_the_trainer, "bypass", "wrapped model"),
        (with_the_trainer, "not added", "add_callback"),
        (with_lightning, "bypass", "wrapped model"),
    ]:
        assert [cause in text for text in notices(run, fault=fault)] == [True] * (rank == 0)
    assert not notices(with_the_trainer, fault="replaced", steps=1)
    assert not notices(with_the_trainer, steps=1, earlier=str(folder / "checkpoint-1"))
    assert not notices(with_lightning, steps=0)
    os.environ["GRADWIRE_DISABLE"] = "1"
    assert not notices(with_the_trainer, fault="bypass")


def test_only_a_run_that_trains_past_its_callback_says_so(tmp_path):
    successes(run_ranks(count_notices, 2, tmp_path))


ACCELERATORS = """
import torch
from accelerate import Accelerator
from gradwire.integrations.accelerate import attach

def run(steps, accumulation=1, bypasses=False):
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=accumulation)
    module = torch.nn.Linear(4, 4)
    model, idle = accelerator.prepare(module, torch.nn.Linear(4, 4))
    attach(accelerator, idle)
    attach(accelerator, model)
    for _ in range(steps):
        with accelerator.accumulate(model):
            accelerator.backward((module if bypasses else model)(torch.ones(4)).sum())

run(2)
run(0)
run(1, accumulation=2)
run(2, bypasses=True)
list(torch.utils.data.DataLoader([0], num_workers=1, multiprocessing_context="fork"))
torch.distributed.barrier()
"""


def test_accelerate_says_so_once_when_the_process_exits():
    job = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GLOO_SOCKET_IFNAME": "lo"}
    job |= {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2", "OMP_NUM_THREADS": "1"}
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", ACCELERATORS],
            env=os.environ | job | {"RANK": rank, "LOCAL_RANK": rank},
            stderr=subprocess.PIPE,
            text=True,
        )
        for rank in "01"
    ]
    logs = [rank.communicate()[1] for rank in ranks]
    assert [rank.returncode for rank in ranks] == [0, 0], logs
    assert [log.count(NOTHING) for log in logs] == [1, 0]
