"""The study of DistilGPT2, on a tiny GPT-2 with random weights."""

import pytest
import torch
import transformers

from bench.common.tasks import Task, random_splits
from bench.methods import pretrained
from bench.methods.distilgpt2 import DistilGpt2
from bench.methods.results import Results
from bench.methods.train import Job


@pytest.fixture(autouse=True)
def tiny(monkeypatch):
    config = transformers.GPT2Config(
        vocab_size=200,
        n_positions=9,
        n_embd=32,
        n_layer=2,
        n_head=2,
        bos_token_id=0,
        eos_token_id=0,
    )
    rows = torch.randint(20, (64, 9), generator=torch.Generator().manual_seed(0))
    monkeypatch.setattr(DistilGpt2, "_pretrained", lambda _: transformers.GPT2LMHeadModel(config))
    monkeypatch.setattr(DistilGpt2, "data", random_splits(rows[:, :-1], rows[:, 1:], 8))


def test_one_pass_gives_each_rank_autograds_gradients():
    task = DistilGpt2()
    model, batches = task.model(0), next(task.batches(0, 2))
    found, expected = torch.randn(2, 2, sum(p.numel() for p in model.parameters()))
    task.gradients(model, batches, found)
    Task.gradients(task, model, batches, expected)
    torch.testing.assert_close(found, expected)


def test_the_report_compares_each_run_with_its_dense_one(tmp_path):
    results = Results(tmp_path / "pretrained.json")
    for spec in ("dense", "topk"):
        job = Job("1e-4, not clipped", spec, 0, 100, 2)
        results.add(job, pretrained.run(job))
    dense, topk, flushed = (
        line.split(" | ") for line in pretrained.report(results).split("\n")[-4:-1]
    )
    assert dense[2:5] == ["100.0%", "1.00", "1.0"]
    assert float(topk[4]) > 2
    assert float(flushed[1]) < float(topk[1])
