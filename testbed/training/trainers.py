"""Jobs on Megatron-Core and torchtitan. Each package is unmodified, and builds its own model."""

import sys
import tempfile
from dataclasses import replace
from importlib import import_module
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from testbed.cuda import TRAINER_PACKAGES, controls
from testbed.training import GPT_SHAPES
from testbed.training.task import LOSS_SCALE, TOKENS, Task, next_token_loss

_HEADS = 4
_VOCABULARY = 256


def _shape(task: Task) -> tuple[int, int]:
    if task.model_name not in GPT_SHAPES:
        raise ValueError(f"this trainer needs one of the models {', '.join(GPT_SHAPES)}")
    return GPT_SHAPES[task.model_name]


def _import_megatron() -> Any:
    sys.path.append(TRAINER_PACKAGES)
    if not hasattr(torch.jit, "script"):  # Megatron names it on import, and PyTorch 2.16 lacks it.
        torch.jit.script = lambda function: function
    for part in ("distributed", "optimizer", "models.gpt.gpt_layer_specs", "transformer.module"):
        import_module(f"megatron.core.{part}")
    return import_module("megatron.core")


def _megatron_model(core: Any, task: Task) -> Any:
    """As in Megatron's training script, the gradients are reduced in f32 unless they are fp16."""
    width, layers = _shape(task)
    config = core.transformer.TransformerConfig(
        num_layers=layers,
        hidden_size=width,
        num_attention_heads=_HEADS,
        params_dtype=task.dtype,
        bf16=task.dtype == torch.bfloat16,
        fp16=task.dtype == torch.float16,
        use_cpu_initialization=True,
    )
    layer = core.models.gpt.gpt_layer_specs.get_gpt_layer_local_spec()
    model = core.models.gpt.GPTModel(config, layer, _VOCABULARY, TOKENS).to(task.device)
    if task.dtype != torch.float32:
        model = core.transformer.module.Float16Module(config, model)
    options = core.distributed.DistributedDataParallelConfig(
        use_distributed_optimizer=True, grad_reduce_in_fp32=task.dtype != torch.float16
    )
    return core.distributed.DistributedDataParallel(config, options, model)


def megatron(task: Task) -> nn.Module:
    core = _import_megatron()
    core.parallel_state.initialize_model_parallel()
    torch.manual_seed(task.seed)
    core.tensor_parallel.model_parallel_cuda_manual_seed(task.seed + 1)
    model = _megatron_model(core, task)
    settings = core.optimizer.OptimizerConfig(
        lr=task.learning_rate,
        params_dtype=task.dtype,
        bf16=model.config.bf16,
        fp16=model.config.fp16,
        loss_scale=LOSS_SCALE if model.config.fp16 else None,
        use_distributed_optimizer=True,
    )
    optimizer = core.optimizer.get_megatron_optimizer(settings, [model])
    positions = torch.arange(TOKENS, device=task.device).unsqueeze(0)
    torch.manual_seed(task.seed + 1 + dist.get_rank())
    for _ in range(task.steps):
        model.zero_grad_buffer()
        optimizer.zero_grad()
        batch = task.batch()
        loss = next_token_loss(model(batch, positions, None), batch)
        optimizer.scale_loss(loss).backward()
        model.finish_grad_sync()
        has_stepped, *_ = optimizer.step()
        if not has_stepped:
            raise RuntimeError("Megatron has skipped a step")
        task.record(loss.item())
    core.parallel_state.destroy_model_parallel()
    return model


def _register_torchtitan_model(task: Task) -> str:
    """Register torchtitan's Llama with this task's shape and text, and return its name."""
    llama = import_module("torchtitan.models.llama3")
    width, layers = _shape(task)
    shape = llama.TransformerModelArgs(
        dim=width, n_layers=layers, n_heads=_HEADS, vocab_size=_VOCABULARY
    )

    def batches(**_: Any) -> list[Any]:
        generator = torch.Generator().manual_seed(task.seed + 1 + dist.get_rank())
        starts = torch.randint(len(task.tokens) - TOKENS, (task.steps, 1, 1), generator=generator)
        rows = task.tokens[starts + torch.arange(TOKENS + 1)]
        return [({"input": row[:, :-1]}, row[:, 1:]) for row in rows]

    spec = replace(
        llama.get_train_spec(),
        model_args={"own": shape},
        build_tokenizer_fn=None,
        build_dataloader_fn=batches,
    )
    name = f"llama{task.seed}"
    import_module("torchtitan.protocols.train_spec").register_train_spec(name, spec)
    return name


def torchtitan(task: Task) -> nn.Module:
    sys.path.append(TRAINER_PACKAGES)
    controls.keep_fused_attention_off()
    flags = {
        "model.name": _register_torchtitan_model(task),
        "model.flavor": "own",
        "debug.seed": task.seed,
        "training.steps": task.steps,
        "training.seq_len": TOKENS,
        "training.local_batch_size": 1,
        "training.mixed_precision_param": str(task.dtype).removeprefix("torch."),
        "optimizer.lr": task.learning_rate,
        "lr_scheduler.warmup_steps": 0,
        "lr_scheduler.decay_ratio": 0,
        "activation_checkpoint.mode": "none",
        "metrics.log_freq": 1,
    }
    with tempfile.TemporaryDirectory() as folder:
        arguments = [f"--{name}={value}" for name, value in flags.items()]
        config = import_module("torchtitan.config").ConfigManager()
        job = import_module("torchtitan.train").Trainer(
            config.parse_args([*arguments, f"--job.dump_folder={folder}"])
        )
        job.metrics_processor.log = lambda _step, loss, *_, **__: task.record(loss)
        job.train()
        job.close()
    return job.model_parts[0]
