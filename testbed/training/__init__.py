"""Ordinary fine-tuning jobs, one for each kind of parallelism. main.py is the script of a rank."""

from pathlib import Path

SCRIPT = str(Path(__file__).with_name("main.py"))
#: The name of a byte-level GPT with 3 million random weights.
SMALL = "small"
#: These are the width and the layers of such GPTs. The deep one has 21 million weights.
GPT_SHAPES = {SMALL: (256, 4), "deep": (384, 12)}
#: Each is a function in recipes.py.
JOBS = {
    "ddp": "DDP",
    "ddp_autocast": "DDP, autocast",
    "full": "FSDP2",
    "full_bf16": "FSDP2, bf16 gradients",
    "lora": "FSDP2, LoRA",
    "broadcast": "Weight broadcast",
    "fsdp1": "FSDP1",
    "trainer": "Trainer, FSDP2, PEFT's LoRA",
    "zero2": "ZeRO-2",
    "zero3": "ZeRO-3",
    "zero3_lora": "ZeRO-3, LoRA",
    "tensor": "Tensor parallelism, small GPT",
    "pipeline": "Pipeline, small GPT",
}
#: These functions in recipes.py divide the ranks into two inner groups.
HYBRID_JOBS = {"hsdp": "HSDP", "tensor_fsdp": "Tensor parallelism with FSDP2"}
#: Each is a function in trainers.py, and needs `testbed.cuda.install_trainers()`.
TRAINERS = {"megatron": "Megatron-Core, distributed optimizer", "torchtitan": "torchtitan, FSDP2"}
#: This function in recipes.py accumulates the gradients of so many passes in each step.
ACCUMULATING_JOB, MICRO_BATCHES = "trainer_accumulating", 8
#: These can also compute in fp16 or f32.
JOBS_WITH_DTYPE = ["ddp_autocast", "full", "lora", "zero2", "zero3", "zero3_lora", *TRAINERS]


def local_model(name: str) -> str:
    """The hosts reach nothing but each other, so a model is downloaded first."""
    if name in GPT_SHAPES:
        return name
    if Path(name).is_dir():
        return str(Path(name).absolute())
    from huggingface_hub import snapshot_download

    patterns = ["*.json", "*.txt", "*.safetensors"]
    return str(snapshot_download(name, allow_patterns=patterns, ignore_patterns="*/*"))
