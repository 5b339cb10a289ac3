"""The long runs choose each rate on the validation split alone, and resume."""

import copy
import math

import pytest

torch = pytest.importorskip("torch")

from bench.methods import train  # noqa: E402
from bench.methods.long import lstm, plan, report  # noqa: E402
from bench.methods.results import Results  # noqa: E402
from testbed import datasets  # noqa: E402
from testbed.models import Batch  # noqa: E402
from testbed.tasks import Task  # noqa: E402

TASK = "lstm_long"
DENSE, PUBLISHED, OURS = plan.SPECS[TASK]
BEST = {DENSE: 0.5, PUBLISHED: 2.0, OURS: 0.25}


def made_up(job):
    """The test loss prefers the lowest rate, and a rate of 4 diverges."""
    distance = abs(math.log2(job.rate / BEST[job.spec]))
    loss = 3 + job.rate / 10 + job.seed * (job.spec == OURS) / 100
    scores = {"validation_loss": 2 + distance, "loss": loss} if job.rate < 4 else {}
    sent = 600 if job.spec == DENSE else 2
    return train.Result(scores, 600, 2 * sent, sent, 0, [(1, 4, 0), (2, 3, 0), (3, 2, 0)])


@pytest.mark.slow
def test_an_interrupted_search_resumes_and_reports_the_best_validated_rates(tmp_path, monkeypatch):
    path, finished = tmp_path / "runs.json", []

    def run(job):
        if len(finished) == limit:
            raise KeyboardInterrupt
        finished.append(job)
        return made_up(job)

    monkeypatch.setattr(train, "run", run)
    limit = 7
    with pytest.raises(KeyboardInterrupt):
        plan.run_task(Results(path), TASK)
    assert list(report.rows(Results(path), TASK)) == [DENSE]
    limit = None
    plan.run_task(Results(path), TASK)
    assert len(finished) == len(set(finished))
    assert report.best_rates(Results(path), TASK) == BEST
    assert {job.rate for job in finished if job.spec == PUBLISHED} == {0.5, 1, 2, 4}
    assert {(job.spec, job.rate) for job in finished if job.seed} == set(BEST.items())
    text = report.write(Results(path), TASK)
    assert f"| `{OURS}` | 0.25 | 3.025, 3.035, 3.045 | 20.80 | -0.015 ± 0.006 | 300 | 150 |" in text
    assert f"| `{PUBLISHED}` | 4 | diverged | diverged |" in text


@pytest.mark.slow
@pytest.mark.skipif(not datasets.DICTIONARY.exists(), reason="needs dict-gcide")
@pytest.mark.exhaustive
def test_a_run_uses_its_own_rate_and_scores_without_dropout():
    slow, again, fast = (
        train.run(train.Job(TASK, PUBLISHED, 0, 4, rate=rate)).scores for rate in (0.1, 0.1, 1)
    )
    assert slow == again
    assert fast["validation_loss"] < slow["validation_loss"]
    task = train.TASKS[TASK]
    assert (task.learning_rate, task.max_norm) == (1, 1)
    model = task.model(0)
    assert task.score(model, "test", 8) == task.score(model, "test", 8)


def test_the_lstm_has_the_gradients_of_autograd():
    torch.manual_seed(0)
    model = lstm.Lstm(50, 12, dropout=0)
    batches = [Batch(*torch.randint(50, (2, 3, 7))) for _ in range(4)]
    found, expected = torch.empty(2, 4, sum(p.numel() for p in model.parameters()))
    lstm.gradients(model, batches, found)
    Task.gradients(train.TASKS[TASK], model, batches, expected)
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-7)


def test_plateaus_lower_the_rate_and_end_the_run():
    task = copy.copy(train.TASKS["lstm_plateau"])
    assert all(task.goes_on_after(loss) for loss in (3.0, 2.0, 2.5, 2.1, 1.9))
    assert task.rate_at(0, 1) == task.learning_rate / 4
    assert [task.goes_on_after(1.9) for _ in range(6)] == [True] * 5 + [False]
