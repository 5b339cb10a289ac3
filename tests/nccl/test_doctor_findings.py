"""The predictions and the advice of the doctor's --nccl, for given measurements."""

import pytest
from gradwire.doctor.job import Job
from gradwire.doctor.nccl import report
from gradwire.doctor.nccl.collectives import CASES, FROZEN, NEW, UPDATED, Sample
from gradwire.doctor.nccl.findings import compare
from gradwire.doctor.nccl.memory import history_budget
from gradwire.doctor.nccl.runs import Run

START = "gradwire: [h:1] NCCL plugin 1.0 is in use on eth0, with 1 coding thread"
SENT = "gradwire: [h:1] sent 1.0 GB for NCCL's 2.0 GB (50.0%): 9% as references, 51% compressed"
BEHIND = SENT + ", 40% uncompressed because the link was faster than the cores"


def findings(kind="fsdp", compute_s=0, budget=10**9, messages=(START, SENT), plain_messages=()):
    """A collective of the whole model takes NCCL 10 s, and the plugin 7, 3 or 1 s."""

    def runs(seconds, lines):
        samples = [Sample(*case, 100, [seconds[case[1]]], "") for case in CASES]
        return [Run(f"h{rank}", 8, {}, {}, budget, samples, list(lines)) for rank in range(2)]

    plain = runs({NEW: 1, UPDATED: 1, FROZEN: 1}, plain_messages)
    plugin = runs({NEW: 0.7, UPDATED: 0.3, FROZEN: 0.1}, messages)
    return compare(Job(1000, "bf16", compute_s), kind, plain, plugin)


@pytest.mark.parametrize(
    ("options", "steps", "limit"),
    [
        ({"kind": "ddp"}, (10, 7), "link"),
        ({"kind": "ddp", "budget": 0, "messages": [START, SENT, BEHIND]}, (10, 7), "cores"),
        ({}, (30, 3 + 1 + 7), "link"),
        ({"compute_s": 15}, (30, 15), "link"),
        ({"budget": 1000}, (30, 5 + 4 + 7), "memory"),
        ({"kind": "lora", "budget": 1000}, (20, 2), "link"),
        ({"kind": "lora", "budget": 0}, (20, 14), "memory"),
        ({"kind": "broadcast", "compute_s": 2}, (12, 5), "link"),
    ],
)
def test_the_step_and_its_limit_follow_from_the_kind_of_job(options, steps, limit):
    prediction = findings(**options).prediction
    assert (prediction.plain_s, prediction.plugin_s) == pytest.approx(steps)
    assert prediction.limit == limit


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({}, "2.7 times as fast"),
        ({"compute_s": 29}, "would not make this job's steps clearly faster"),
        ({"messages": [START]}, "NCCL uses no network"),
        ({"messages": []}, "keep their own transport"),
        ({"plain_messages": [START]}, "Remove the plugin from NCCL's configuration"),
    ],
)
def test_the_last_line_is_the_advice(options, advice):
    assert advice in report.as_text(findings(**options)).splitlines()[-1]


@pytest.mark.parametrize(
    ("setting", "budget"), [("", 1e9), ("off", 0), ("1.5 GiB", 3 * 2**29), ("1TB", 3e9)]
)
def test_the_budget_follows_the_setting_and_the_cgroup(tmp_path, monkeypatch, setting, budget):
    for name, text in {
        "proc/meminfo": "MemTotal:  64000000 kB\nMemAvailable:  60000000 kB\n",
        "proc/self/cgroup": "0::/job/step\n",
        "sys/fs/cgroup/job/step/memory.max": "max\n",
        "sys/fs/cgroup/job/memory.max": "8000000000\n",
        "sys/fs/cgroup/job/memory.stat": "anon 4000000000\n",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setenv("GRADWIRE_NCCL_HISTORY", setting)
    assert history_budget(tmp_path) == budget
