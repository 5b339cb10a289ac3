"""Train a small language model with the Hugging Face Trainer and compressed gradients.

    pip install '.[transformers]'
    torchrun --nproc-per-node 2 examples/trainer.py
    torchrun --nproc-per-node 2 examples/trainer.py --resume trainer-output/checkpoint-10

The resumed run ends with the same weights. The model learns the bytes of Python's manual, so
nothing is downloaded.
"""

import argparse
import hashlib
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from gradwire.integrations.transformers import GradwireCallback
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments


def train(argv: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--spec", default="topk", help='such as "lossless"')
    parser.add_argument("--output", default="trainer-output", help="folder for checkpoints")
    parser.add_argument("--resume", help="checkpoint folder to resume from")
    args = parser.parse_args(argv)

    torch.manual_seed(0)
    text = torch.tensor(list(" ".join(topics["specialnames"].split()).encode()))
    rows = [{"input_ids": row, "labels": row} for row in text.unfold(0, 32, 32)]
    sizes = {"vocab_size": 256, "n_positions": 32, "n_embd": 64, "n_layer": 2, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0))
    arguments = TrainingArguments(
        args.output,
        max_steps=20,
        logging_steps=5,
        save_steps=10,
        learning_rate=3e-3,
        use_cpu=not torch.cuda.is_available(),
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=rows)
    trainer.add_callback(GradwireCallback(trainer, args.spec))
    trainer.train(resume_from_checkpoint=args.resume)

    if trainer.is_world_process_zero():
        weights = torch.nn.utils.parameters_to_vector(model.parameters()).detach().cpu()
        print("hash of the weights:", hashlib.sha256(weights.numpy()).hexdigest()[:16])


if __name__ == "__main__":
    train()
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()
