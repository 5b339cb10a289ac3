"""The study of DistilGPT2, on a tiny GPT-2 with random weights."""

import math

import pytest
import torch
import transformers

from bench.methods import pretrained, rates
from bench.methods.distilgpt2 import DistilGpt2
from bench.methods.results import Results
from bench.methods.train import Job, Result
from testbed.tasks import Task, random_splits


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
        job = Job("1e-4", spec, 0, 100, 2)
        results.add(job, pretrained.run(job))
    dense, topk = (line.split(" | ") for line in pretrained.report(results).split("\n")[-3:-1])
    assert dense[2:4] == ["1.00", "1.0"]
    assert float(topk[3]) > 2


@pytest.mark.parametrize("best", [1e-4, 4e-4, 3.2e-3])
def test_the_search_tries_both_neighbors_of_the_best_rate(best):
    tried = set()

    def loss_at(rate):
        tried.add(rate)
        return abs(math.log(rate / best))

    assert rates.search(4e-4, loss_at) == best
    assert {best / 2, best * 2} <= tried


def test_a_lossy_run_is_compared_with_the_dense_run_that_validates_best(tmp_path):
    results = Results(tmp_path / "rates.json")
    runs = [("dense", "1e-4", 4.0, 3.0), ("dense", "2e-4", 3.5, 4.0), ("qsgd", "1e-4", 4.0, 4.5)]
    for spec, rate, validation, test in runs:
        scores = {"initial_loss": 6.0, "validation_loss": validation, "loss": test}
        results.add(Job(rate, spec, 0, 100, 2), Result(scores, 10, 1, 1, 0, []))
    kept = [line.split(" | ")[4] for line in rates.report(results).split("\n")[-4:-1]]
    assert kept == ["150.0%", "100.0%", "75.0%"]
