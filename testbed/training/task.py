"""The model, the text and the training loop that the jobs share."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from pydoc_data.topics import topics
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from testbed.models import Gpt
from testbed.training import GPT_SHAPES

TOKENS = 32
LEARNING_RATE, LORA_RANK = 2e-5, 8
#: An evaluation and a checkpoint may cut in after this many steps.
INTERRUPTION = 3
DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "f32": torch.float32}
#: The loss is multiplied by this in fp16. It is fixed, so that no step is skipped.
LOSS_SCALE = 1024.0


@dataclass
class Task:
    model_name: str
    steps: int
    seed: int
    is_interrupted: bool
    #: Is called after each step, with its loss if this rank has one.
    record: Callable[[float | None], None]
    device: str = "cuda"
    spec: str = ""  #: If it is given, `train` passes it to `attach`.
    dtype: torch.dtype = torch.bfloat16  #: The computation uses this type.
    learning_rate: float = LEARNING_RATE

    def model(self) -> nn.Module:
        """Return the model in float32, with the same weights on every rank."""
        torch.manual_seed(self.seed)
        if self.model_name in GPT_SHAPES:
            return Gpt(*GPT_SHAPES[self.model_name], tied=False).to(self.device)
        from transformers import AutoModelForCausalLM

        model = AutoModelForCausalLM.from_pretrained(self.model_name, dtype=torch.float32)
        model.config.use_cache = False
        for p in model.parameters():  # After some training, master weights are off bf16's grid.
            p.data.mul_(1 + (torch.rand_like(p) - 0.5) / 128)
        return model.train().to(self.device)

    @cached_property
    def tokens(self) -> Tensor:
        text = " ".join(" ".join(topics.values()).split())[:100_000]
        if self.model_name in GPT_SHAPES:
            return torch.tensor(list(text.encode()))
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(self.model_name)
        return torch.tensor(tokenizer(text, verbose=False).input_ids)

    def batch(self, rows: int = 1) -> Tensor:
        starts = torch.randint(len(self.tokens) - TOKENS, (rows, 1))
        return self.tokens[starts + torch.arange(TOKENS)].to(self.device, non_blocking=True)

    def loss(self, model: nn.Module, rows: int = 1) -> Tensor:
        batch = self.batch(rows)
        return next_token_loss(model(batch), batch)

    def train(
        self,
        model: nn.Module,
        update: Callable[[Tensor], None] | None = None,
        gather: Callable[[nn.Module], Any] | None = None,
    ) -> None:
        """Train on different text on each rank. `gather` collects the weights for a checkpoint."""
        update = update or updater(model, self.spec, lr=self.learning_rate)
        gather = gather or full_weights
        torch.manual_seed(self.seed + 1 + dist.get_rank())
        for step in range(self.steps):
            if self.is_interrupted and step == INTERRUPTION:
                model.eval()
                with torch.no_grad():
                    self.loss(model)
                model.train()
                gather(model)
            loss = self.loss(model)
            update(loss)
            self.record(loss.item())


def next_token_loss(output: Any, batch: Tensor) -> Tensor:
    logits = getattr(output, "logits", output)[:, :-1].float()
    return nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())


def adamw(model: nn.Module, lr: float = LEARNING_RATE, fused: bool = True) -> Any:
    return torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr, fused=fused)


def updater(model: nn.Module, spec: str = "", **options: Any) -> Callable[[Tensor], None]:
    optimizer = adamw(model, **options)
    if spec:
        from gradwire.torch import attach

        attach(model, spec, optimizer=optimizer)

    def update(loss: Tensor) -> None:
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    return update


def full_weights(model: nn.Module) -> list[Tensor]:
    return [
        t.full_tensor() if hasattr(t, "full_tensor") else t for t in model.state_dict().values()
    ]


def blocks(model: nn.Module) -> nn.ModuleList:
    return next(module for module in model.modules() if isinstance(module, nn.ModuleList))


def with_lora(model: nn.Module) -> nn.Module:
    """Freeze the weights, and add an adapter to each linear layer of the blocks."""
    model.requires_grad_(False)
    for layer in blocks(model).modules():
        if hasattr(layer, "weight") and layer.weight.ndim == 2:
            shape = layer.weight.shape
            outputs, inputs = shape if isinstance(layer, nn.Linear) else shape[::-1]
            layer.down = nn.Parameter(
                torch.randn(inputs, LORA_RANK).to(layer.weight) * inputs**-0.5
            )
            layer.up = nn.Parameter(layer.weight.new_zeros(LORA_RANK, outputs))
            layer.register_forward_hook(lambda own, x, y: y + x[0] @ own.down @ own.up)
    return model
