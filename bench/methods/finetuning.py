"""Fine-tuning of a pretrained BERT, which tells the subject of a dictionary definition."""

from __future__ import annotations

import copy
from functools import cached_property

import torch
from torch import nn

from testbed import datasets
from testbed.models import Batch
from testbed.tasks import Split, Task, random_splits

MODEL = "google/bert_uncased_L-2_H-128_A-2"
SUBJECTS = ["Zool.", "Bot.", "Chem.", "Anat.", "Med.", "Law", "Naut.", "Min.", "Mus.", "Arch."]
_TOKENS = 16
_PER_SUBJECT = 1500  # at most, because zoology would be a third of the examples


class SubjectBert(Task):
    """BERT-Tiny without dropout. Freezing the embeddings leaves 0.41 million parameters."""

    title = "BERT fine-tuning"
    steps, global_batch, learning_rate = 600, 32, 5e-4

    @cached_property
    def _pretrained(self) -> nn.Module:
        from transformers import BertForSequenceClassification

        return BertForSequenceClassification.from_pretrained(MODEL, num_labels=len(SUBJECTS))

    def model(self, seed: int) -> nn.Module:
        _ = self._pretrained  # loading draws random numbers
        return super().model(seed)

    def _build(self) -> nn.Module:
        model = copy.deepcopy(self._pretrained).eval()
        model.bert.embeddings.requires_grad_(False)
        model.classifier.reset_parameters()
        model.register_forward_pre_hook(lambda _, inputs: (inputs[0], inputs[0] != 0))
        model.register_forward_hook(lambda _model, _inputs, output: output.logits)
        return model

    def _load(self) -> dict[Split, Batch]:
        from transformers import BertTokenizer

        examples = [
            (text, label)
            for label, texts in enumerate(datasets.definitions(SUBJECTS))
            for text in texts[:_PER_SUBJECT]
        ]
        tokens = BertTokenizer.from_pretrained(MODEL)(
            [text for text, _ in examples], padding=True, truncation=True, max_length=_TOKENS
        )
        labels = torch.tensor([label for _, label in examples])
        return random_splits(torch.tensor(tokens["input_ids"]), labels, 2500)
