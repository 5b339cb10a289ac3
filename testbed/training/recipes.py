"""Each job trains and returns this rank's part of the model. None knows of the plugin.

A job imports its own framework, because that takes seconds and the others may be missing.
"""

import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import fsdp

from testbed.cuda import OPTIONAL_PACKAGES
from testbed.training import GPT_SHAPES, MICRO_BATCHES, SMALL
from testbed.training.task import (
    INTERRUPTION,
    LORA_RANK,
    LOSS_SCALE,
    Task,
    adamw,
    blocks,
    next_token_loss,
    updater,
    with_lora,
)


def ddp(task: Task) -> nn.Module:
    task.train(model := nn.parallel.DistributedDataParallel(task.model().bfloat16()))
    return model


def ddp_autocast(task: Task) -> nn.Module:
    """The parameters and their gradients stay in f32."""
    model = nn.parallel.DistributedDataParallel(task.model())
    optimizer = adamw(model, task.learning_rate)
    scaler = torch.GradScaler(task.device, LOSS_SCALE, enabled=task.dtype == torch.float16)
    torch.manual_seed(task.seed + 1 + dist.get_rank())
    for _ in range(task.steps):
        with torch.autocast(task.device, task.dtype, enabled=task.dtype != torch.float32):
            loss = task.loss(model)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        task.record(loss.item())
    return model


def full(task: Task) -> nn.Module:
    return _fsdp2(task, task.model())


def full_bf16(task: Task) -> nn.Module:
    """Without `reduce_dtype`, PyTorch 2.15 and later reduce the gradients in f32."""
    return _fsdp2(task, task.model(), torch.bfloat16)


def lora(task: Task) -> nn.Module:
    return _fsdp2(task, with_lora(task.model()))


def hsdp(task: Task) -> nn.Module:
    return _fsdp2(task, task.model(), torch.bfloat16, _two_groups(task))


def tensor_fsdp(task: Task) -> nn.Module:
    """The feed-forward layers are split within a group, whose ranks read the same text."""
    task, mesh = replace(task, model_name=SMALL), _two_groups(task)
    model, policy = task.model(), fsdp.MixedPrecisionPolicy(task.dtype, task.dtype)
    _split_feed_forward(model, mesh["inner"])
    for module in [*blocks(model), model]:
        fsdp.fully_shard(module, mesh=mesh["outer"], mp_policy=policy)
    optimizer = torch.optim.AdamW(model.parameters(), task.learning_rate, foreach=False)
    torch.manual_seed(task.seed + 1 + mesh["outer"].get_local_rank())
    for _ in range(task.steps):
        (loss := task.loss(model)).backward()
        optimizer.step()
        optimizer.zero_grad()
        task.record(loss.item())
    return model


def _two_groups(task: Task) -> Any:
    shape = (2, dist.get_world_size() // 2)
    return dist.init_device_mesh(task.device, shape, mesh_dim_names=("outer", "inner"))


def _split_feed_forward(model: nn.Module, mesh: Any) -> None:
    from torch.distributed.tensor import parallel

    plan = {"blocks.*.up": parallel.ColwiseParallel(), "blocks.*.down": parallel.RowwiseParallel()}
    parallel.parallelize_module(model, mesh, plan, src_data_rank=None)


def _fsdp2(
    task: Task, model: nn.Module, reduce_dtype: torch.dtype | None = None, mesh: Any = None
) -> nn.Module:
    policy = fsdp.MixedPrecisionPolicy(task.dtype, reduce_dtype)
    if mesh is None:
        mesh = dist.init_device_mesh(task.device, (dist.get_world_size(),))
    for module in [*blocks(model), model]:
        fsdp.fully_shard(module, mesh=mesh, mp_policy=policy)
    task.train(model)
    return model


def broadcast(task: Task) -> nn.Module:
    """Rank 0 trains alone and sends its weights to the others after each step, as in RL."""
    model, is_trainer = task.model(), dist.get_rank() == 0
    update = updater(model, lr=1e-6) if is_trainer else None
    for _ in range(task.steps):
        if update:
            update(loss := task.loss(model))
        for parameter in model.parameters():
            dist.broadcast(weights := parameter.data.bfloat16(), 0)
            if not is_trainer:
                parameter.data = weights
        task.record(loss.item() if is_trainer else None)
    return model


def fsdp1(task: Task) -> nn.Module:
    model = task.model()
    model = fsdp.FullyShardedDataParallel(
        model,
        auto_wrap_policy=fsdp.wrap.ModuleWrapPolicy({type(blocks(model)[0])}),
        mixed_precision=fsdp.MixedPrecision(torch.bfloat16),
        device_id=torch.cuda.current_device(),
    )
    task.train(model)
    return model


def trainer(task: Task) -> nn.Module:
    sys.path.append(OPTIONAL_PACKAGES)
    peft = import_module("peft")
    adapters = peft.LoraConfig(task_type="CAUSAL_LM", r=LORA_RANK, target_modules="all-linear")
    return _trainer(task, partial(peft.get_peft_model, peft_config=adapters), micro_batches=1)


def trainer_accumulating(task: Task) -> nn.Module:
    """All weights are trained, and the Trainer reduces their gradients once per step."""
    return _trainer(task, lambda model: model, MICRO_BATCHES)


def _trainer(task: Task, adapt: Callable[[nn.Module], nn.Module], micro_batches: int) -> nn.Module:
    import transformers

    model = task.model()
    if task.model_name in GPT_SHAPES:
        width, layers = GPT_SHAPES[task.model_name]
        config = transformers.GPT2Config(vocab_size=256, n_embd=width, n_layer=layers, n_head=4)
        model = transformers.GPT2LMHeadModel(config)

    class Recorder(transformers.TrainerCallback):  # type: ignore[misc]
        def on_log(self, *_: Any, logs: dict[str, float], **__: Any) -> None:
            if "loss" in logs:
                task.record(logs["loss"])

    rows = [{"input_ids": row, "labels": row} for row in task.batch(1000).cpu()]
    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            bf16=True,
            fsdp=True,
            fsdp_config={"version": 2},
            learning_rate=task.learning_rate,
            per_device_train_batch_size=1,
            per_device_eval_batch_size=1,
            gradient_accumulation_steps=micro_batches,
            max_steps=task.steps,
            logging_steps=1,
            eval_strategy="steps" if task.is_interrupted else "no",
            eval_steps=INTERRUPTION,
            save_strategy="no",
            disable_tqdm=True,
        )
        job = transformers.Trainer(
            adapt(model),
            arguments,
            train_dataset=rows,
            eval_dataset=rows[: dist.get_world_size()],
            callbacks=[Recorder()],
        )
        job.train()
    if not isinstance(job.model, fsdp.FSDPModule):
        raise RuntimeError("the Trainer has not used FSDP2")
    return job.model


def zero2(task: Task) -> nn.Module:
    return _deepspeed(task, task.model(), 2)


def zero3(task: Task) -> nn.Module:
    return _deepspeed(task, task.model(), 3)


def zero3_lora(task: Task) -> nn.Module:
    return _deepspeed(task, with_lora(task.model()), 3)


def _deepspeed(task: Task, model: nn.Module, stage: int) -> nn.Module:
    sys.path.append(OPTIONAL_PACKAGES)
    deepspeed = import_module("deepspeed")

    # The default limits would hold these models whole, so they are scaled down with the model.
    size = sum(p.numel() for p in model.parameters())
    zero = {
        "stage": stage,
        "reduce_bucket_size": size // 4,
        "stage3_prefetch_bucket_size": size // 16,
        "stage3_max_live_parameters": size // 8,
        "stage3_max_reuse_distance": size // 8,
        "stage3_param_persistence_threshold": 10_000,
    }
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "bf16": {"enabled": task.dtype == torch.bfloat16},
        "fp16": {"enabled": task.dtype == torch.float16, "loss_scale": LOSS_SCALE},
        "zero_optimization": zero,
    }
    optimizer = adamw(model, task.learning_rate)
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)

    def update(loss: Tensor) -> None:
        engine.backward(loss)
        engine.step()

    gather = type(engine)._zero3_consolidated_16bit_state_dict if stage == 3 else None
    task.train(engine, update, gather)
    return model


def tensor(task: Task) -> nn.Module:
    """The feed-forward layers are split over all ranks, which read the same text."""
    task = replace(task, model_name=SMALL)
    model, mesh = task.model().bfloat16(), dist.init_device_mesh("cuda", (dist.get_world_size(),))
    _split_feed_forward(model, mesh)
    update = updater(model, lr=task.learning_rate, fused=False)
    for _ in range(task.steps):
        update(loss := task.loss(model, rows=16))
        task.record(loss.item())
    return model


def pipeline(task: Task) -> nn.Module:
    from torch.distributed import pipelining

    task = replace(task, model_name=SMALL)
    model, rank, ranks = task.model().bfloat16(), dist.get_rank(), dist.get_world_size()
    layers = [model.token, *model.blocks, model.norm, model.head]
    part = nn.Sequential(*layers[rank * len(layers) // ranks : (rank + 1) * len(layers) // ranks])
    device = torch.device(torch.cuda.current_device())
    stage = pipelining.PipelineStage(part, rank, ranks, device)
    optimizer = adamw(part, task.learning_rate)
    schedule = pipelining.Schedule1F1B(stage, ranks, loss_fn=next_token_loss)
    for _ in range(task.steps):
        batch = task.batch(8 * ranks)
        losses: list[Tensor] = []
        schedule.step(*([batch] if stage.is_first else []), target=batch, losses=losses)
        optimizer.step()
        optimizer.zero_grad()
        task.record(torch.stack(losses).mean().item() if losses else None)
    return part
