"""Fine-tuning of DistilGPT2, the study's only model of a realistic size."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import nn
from torch.nn import functional

from testbed import datasets
from testbed.models import Batch
from testbed.tasks import Split, Task, random_splits

MODEL = "distilbert/distilgpt2"
_TOKENS = 32


class DistilGpt2(Task):
    """All 82 million parameters, without dropout, on the GCIDE dictionary."""

    title = "DistilGPT2"
    steps, global_batch = 400, 4
    metric, max_norm = "loss", 1.0

    def __init__(self, learning_rate: float = 1e-4) -> None:
        self.learning_rate = learning_rate

    def _pretrained(self) -> nn.Module:
        from transformers import GPT2LMHeadModel

        return GPT2LMHeadModel.from_pretrained(MODEL, use_cache=False)

    def _build(self) -> nn.Module:
        model = self._pretrained().eval()
        model.register_forward_pre_hook(_add_positions, with_kwargs=True)
        model.register_forward_hook(lambda _model, _inputs, output: output.logits)
        return model

    def _load(self) -> dict[Split, Batch]:
        from transformers import AutoTokenizer

        text = datasets.english_text(2**21).decode()
        tokens = AutoTokenizer.from_pretrained(MODEL)(text, verbose=False)["input_ids"]
        rows = torch.tensor(tokens).unfold(0, _TOKENS + 1, _TOKENS)
        return random_splits(rows[:, :-1], rows[:, 1:], 128)

    def optimizer(self, parameters: Iterable[torch.Tensor]) -> torch.optim.Optimizer:
        return torch.optim.AdamW(parameters, self.learning_rate, fused=True)

    def gradients(self, model: nn.Module, batches: list[Batch], out: torch.Tensor) -> None:
        """One pass for all ranks, which writes each rank's gradients in place."""
        layers = [m for m in model.modules() if hasattr(m, "weight")]
        calls: list[tuple[nn.Module, torch.Tensor, torch.Tensor]] = []
        hooks = [m.register_forward_hook(lambda m, x, y: calls.append((m, *x, y))) for m in layers]
        loss = self.loss(model, Batch(*map(torch.cat, zip(*batches, strict=True)))) * len(batches)
        for hook in hooks:
            hook.remove()
        calls.reverse()  # the head writes the gradient to which the tied embedding adds
        output_gradients = torch.autograd.grad(loss, [y for _, _, y in calls])
        parameters = list(model.parameters())
        for rank, row in enumerate(out):
            parts = row.split([p.numel() for p in parameters])
            views = {p: part.view_as(p) for p, part in zip(parameters, parts, strict=True)}
            views[model.transformer.wpe.weight].zero_()
            for (layer, x, _), dy in zip(calls, output_gradients, strict=True):
                own_x, own_dy = (t.detach().chunk(len(out))[rank].flatten(0, 1) for t in (x, dy))
                _store(layer, own_x, own_dy, views)


def _add_positions(
    _: nn.Module, args: tuple[torch.Tensor], kwargs: dict[str, object]
) -> tuple[tuple[torch.Tensor], dict[str, object]]:
    """A row for each example, so that the position embedding's gradient can be split by rank."""
    return args, {**kwargs, "position_ids": torch.arange(args[0].shape[1]).expand_as(args[0])}


def _store(
    layer: nn.Module, x: torch.Tensor, dy: torch.Tensor, views: dict[torch.Tensor, torch.Tensor]
) -> None:
    weight = views[layer.weight]
    if isinstance(layer, nn.Embedding):
        weight.index_add_(0, x, dy)
    elif isinstance(layer, nn.LayerNorm):
        torch.sum(dy * functional.layer_norm(x, x.shape[1:], eps=layer.eps), 0, out=weight)
    elif isinstance(layer, nn.Linear):
        torch.mm(dy.T, x, out=weight)
    else:  # GPT-2's transposed linear layer
        torch.mm(x.T, dy, out=weight)
    if getattr(layer, "bias", None) is not None:
        torch.sum(dy, 0, out=views[layer.bias])
