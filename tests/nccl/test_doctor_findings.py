"""The predictions and the advice of the doctor's --nccl, for given measurements."""

import re
from dataclasses import replace

import pytest
import torch
from gradwire.doctor.__main__ import main
from gradwire.doctor.interfaces import Interfaces, advise
from gradwire.doctor.job import Job
from gradwire.doctor.nccl import report
from gradwire.doctor.nccl.collectives import CASES, FROZEN, NEW, UPDATED, Collectives, Sample
from gradwire.doctor.nccl.findings import compare, judge
from gradwire.doctor.nccl.runs import FORCED, PLAIN, PLUGIN, THREADED, Run
from gradwire.doctor.nccl.samples import Samples
from gradwire.doctor.nccl.traffic import share_of_bytes

from testbed import ROOT

IDLE = {"sent_bytes": 0, "forms": {"compressed": 0}}
SENT = {"sent_bytes": 100, "forms": {"references": 9, "compressed": 91}}
BEHIND = {"sent_bytes": 100, "forms": {"compressed": 60, "uncompressed": 40}}


def findings(
    kind="fsdp",
    compute_s=0,
    budget=10**9,
    record=SENT,
    plain_record=None,
    threaded_s=1,
    differing=None,
    **job,
):
    """A collective of the whole model takes NCCL 10 s, and the plugin 7, 3 or 1 s."""

    def runs(seconds, record):
        samples = [Sample(*case, 100, [seconds[case[1]]], "") for case in CASES]
        return [Run(f"h{rank}", 8, {}, {}, budget, samples, record=record) for rank in range(2)]

    plain = runs({NEW: 1, UPDATED: 1, FROZEN: 1}, plain_record)
    plugin = runs({NEW: 0.7, UPDATED: 0.3, FROZEN: 0.1}, record)
    tuned = dict.fromkeys([NEW, UPDATED, FROZEN], threaded_s)
    every = {PLAIN: plain, PLUGIN: plugin, THREADED: runs(tuned, None), FORCED: runs(tuned, record)}
    if differing:
        run = every[differing][1]
        run.samples = [sample._replace(digest="other") for sample in run.samples]
    return compare(Job(1000, "bf16", compute_s, **job), kind, every, "")


@pytest.mark.parametrize(
    ("options", "steps", "limit"),
    [
        ({"kind": "ddp"}, (10, 7), "link"),
        ({"kind": "ddp", "budget": 0, "record": BEHIND}, (10, 7), "cores"),
        ({}, (30, 3 + 1 + 7), "link"),
        ({"compute_s": 15}, (30, 15), "link"),
        ({"budget": 1000}, (30, 5 + 4 + 7), "memory"),
        ({"kind": "lora", "budget": 1000}, (20, 2), "link"),
        ({"kind": "lora", "budget": 0}, (20, 14), "memory"),
        ({"kind": "broadcast", "compute_s": 2}, (12, 5), "link"),
        ({"kind": "zero1", "budget": 2000, "compute_s": 3}, (23, 13), "link"),
        ({"kind": "zero2"}, (20, 7 + 3), "link"),
        ({"kind": "zero3"}, (30, 3 + 1 + 7), "link"),
        ({"kind": "megatron", "budget": 1000}, (20, 7 + 5), "memory"),
        ({"micro_batches": 3}, (90, 3 + 5 * 1 + 3 * 7), "link"),
        ({"kind": "zero2", "micro_batches": 3}, (40, 3 * 7 + 3), "link"),
        ({"kind": "ddp", "micro_batches": 3}, (10, 7), "link"),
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
        ({"threaded_s": 0.7}, "Start the job"),
        ({"threaded_s": 0.7, "kind": "ddp"}, "as much as the plugin: with NCCL_SOCKET_NTHREADS=4"),
        ({"differing": PLAIN}, "Start the job"),
        ({"differing": PLUGIN}, "results differ"),
        ({"differing": FORCED}, "results differ"),
        ({"record": IDLE}, "NCCL uses no network"),
        ({"record": None}, "keep their own transport"),
        ({"plain_record": IDLE}, "Remove the plugin from NCCL's configuration"),
    ],
)
def test_the_last_line_is_the_advice(options, advice):
    assert advice in report.as_text(findings(**options)).splitlines()[-1]


def test_where_memory_is_the_limit_the_last_line_has_a_budget_and_its_gain():
    found = findings(budget=1000)
    found.job = replace(found.job, parameters=10**10)
    found.timings = [replace(t, elements=10**9) for t in found.timings]
    judge(found)
    last = report.as_text(found).splitlines()[-1]
    budget = int(re.search(r"gradwire nccl GRADWIRE_NCCL_HISTORY=(\d+)GB --", last)[1]) * 10**9
    assert 2e10 < budget < 2.5e10
    assert "2.7 times as fast, and 1.4 times with today's budget" in last
    found.nodes = [replace(node, history_budget=budget) for node in found.nodes]
    judge(found)
    assert (
        found.advice == "Start the job with 'gradwire nccl --': steps should be 2.7 times as fast."
    )


def test_a_gain_within_the_spread_of_the_repetitions_is_not_advised():
    found = findings("ddp")
    assert found.advice.startswith("Start the job")
    found.timings = [replace(t, fastest_plain_s=0.8, slowest_plugin_s=0.9) for t in found.timings]
    judge(found)
    assert found.advice.startswith("Do not use")


@pytest.mark.parametrize(
    ("names", "unreachable", "advice"),
    [
        (["eth0", "eth1"], ["eth0"], "NCCL_SOCKET_IFNAME==eth1 on all nodes"),
        (["ens5"], [], "NCCL_SOCKET_IFNAME==ens5,eth1 on all nodes"),
        (["eth0"], [], "NCCL_SOCKET_IFNAME==eth1 on a, NCCL_SOCKET_IFNAME==eth0 on b"),
        (["eth0"], ["eth0"], "No interface of b accepts connections"),
    ],
)
def test_the_advised_interfaces_are_reachable_on_every_node(names, unreachable, advice):
    first = Interfaces("a", {"eth0": "", "eth1": ""}, ["eth0"])
    assert advice in advise([first, Interfaces("b", dict.fromkeys(names, ""), unreachable)])


def test_only_an_unreachable_interface_that_nccl_uses_is_blamed():
    node = Interfaces("a", {"eth0": "10.0.0.1", "br0": "10.9.0.1"}, ["br0"])
    assert node.blame("NET/Socket : Using [0]eth0:10.0.0.1<0>") is None
    assert "br0" in node.blame("NET/Socket : Using [0]eth0:10.0.0.1<0> [1]br0:10.9.0.1<0>")


@pytest.mark.parametrize("report", ["shares-amd-epyc", "shares"])
def test_the_predicted_bytes_are_within_ten_points_of_the_measured_trainers(report):
    """The doctor assumes large gathers. The small ones of this ZeRO-3 gain only under `always`.

    On the slower CPU behind `shares`, that also holds for FSDP2's.
    """
    small = ("zero3", "lora", "fsdp") if report == "shares" else ("zero3", "lora")
    table = (ROOT / f"bench/results/nccl/{report}.md").read_text()
    rows = re.findall(2 * r"([\d.]+)%[^|]*\| " + r"`--nccl (\w+) --dtype (\w+)`", table)
    assert len(rows) == 12
    for default, forced, kind, dtype in rows:
        measured = forced if kind in small else default
        predicted = 100 * share_of_bytes(Job(1, dtype, 0), kind, ranks=4)
        assert predicted == pytest.approx(float(measured), abs=10), (kind, dtype)


@pytest.mark.parametrize(
    ("reports", "max_ranks", "cells"),
    [(["clusters-intel-xeon", "clusters-slow"], 16, 16), (["clusters"], 6, 8)],
)
def test_the_predicted_bytes_are_within_five_points_of_the_measured_clusters(
    reports, max_ranks, cells
):
    """The doctor assumes that the link is the bottleneck, so a slower link's result counts.

    The two slow cores behind `clusters` keep up with its link only on the smaller clusters.
    """
    row = r"(\d) x (\d) \| (\S+) \| \S+ \| ([\d.]+)%.*`--nccl (\w+)"
    measured = {
        (kind, int(hosts) * int(gpus), float(rate)): float(share)
        for name in reports
        for hosts, gpus, rate, share, kind in re.findall(
            row, (ROOT / f"bench/results/nccl/{name}.md").read_text()
        )
        if int(hosts) * int(gpus) <= max_ranks
    }
    assert len(measured) == cells
    for (kind, ranks, rate), share in measured.items():
        predicted = 100 * share_of_bytes(Job(1, "autocast", 0, rate), kind, ranks)
        assert predicted == pytest.approx(share, abs=5), (kind, ranks, rate)


def test_micro_batches_lengthen_ddps_sums_and_repeat_fsdps_weights():
    one, eight = (Job(1, "autocast", 0, 3e-4, count) for count in (1, 8))
    assert share_of_bytes(eight, "ddp", 2) > share_of_bytes(one, "ddp", 2) + 0.1
    assert share_of_bytes(eight, "fsdp", 2) < share_of_bytes(one, "fsdp", 2) - 0.03


def test_the_timed_samples_follow_the_ranks_and_the_learning_rate(monkeypatch):
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 12)
    timed = Collectives(Job(1, "autocast", 0, 1e-2), "fsdp", torch.device("cpu"), print)
    for term in timed._sources("reduce-scatter", NEW, Samples(10_000, 0)):
        assert torch.equal((12 * term).bfloat16().float() * (1 / 12), term)
    before, after, *_ = timed._sources("all-gather", UPDATED, Samples(10_000, 0))
    assert float((after - before).std()) == pytest.approx(5e-3, rel=0.05)


def test_the_report_states_its_assumptions():
    text = report.as_text(findings(learning_rate=3e-4, micro_batches=4))
    assert re.search(r"rate of 0\.0003 .* 4 micro-batches, reduced after each; .* by 2 ", text)


@pytest.mark.parametrize(
    "flag", ["learning-rate=0", "learning-rate=nan", "micro-batches=0", "micro-batches=1.5"]
)
def test_a_bad_learning_rate_or_count_is_refused(flag, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["--nccl=ddp", "--parameters=1M", "--dtype=bf16", "--step-ms=1", f"--{flag}"])
    assert f"--{flag.partition('=')[0]}: expected a" in capsys.readouterr().err
