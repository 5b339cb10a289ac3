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
from gradwire.doctor.nccl.findings import KINDS, compare, judge
from gradwire.doctor.nccl.plan import make_plan
from gradwire.doctor.nccl.runs import FORCED, PLAIN, PLUGIN, THREADED, Run
from gradwire.doctor.nccl.samples import Samples
from gradwire.doctor.nccl.traffic import share_of_bytes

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
    digests=("", "", "", ""),
    operation="broadcast",
    is_on_sockets=True,
    is_rehearsal=False,
    ranks=None,
    **job,
):
    """A collective of the whole model takes NCCL 10 s, and the plugin 7, 3 or 1 s.

    Rank 1 has `digests` for `operation` on plain NCCL, with threads, the plugin and forced coding.
    """

    def runs(seconds, record):
        samples = [Sample(*case, 100, [seconds[case[1]]], "") for case in CASES]
        return [Run(f"h{rank}", 8, {}, {}, budget, samples, record=record) for rank in range(2)]

    plain = runs({NEW: 1, UPDATED: 1, FROZEN: 1}, plain_record)
    plugin = runs({NEW: 0.7, UPDATED: 0.3, FROZEN: 0.1}, record)
    tuned = dict.fromkeys([NEW, UPDATED, FROZEN], threaded_s)
    every = {PLAIN: plain, PLUGIN: plugin, THREADED: runs(tuned, None), FORCED: runs(tuned, record)}
    for name, digest in zip((PLAIN, THREADED, PLUGIN, FORCED), digests, strict=True):
        run, index = every[name][1], CASES.index((operation, NEW))
        run.samples = list(run.samples)
        run.samples[index] = run.samples[index]._replace(digest=digest)
    for run in plain:
        run.is_on_sockets = is_on_sockets
    return compare(
        Job(1000, "bf16", compute_s, **job), kind, every, "", is_rehearsal=is_rehearsal, ranks=ranks
    )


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
        ({"kind": "fsdp_no_sync"}, (30, 3 + 1 + 7), "link"),
        ({"kind": "fsdp_no_sync", "micro_batches": 3}, (70, 3 + 5 * 1 + 7), "link"),
        ({"kind": "fsdp_no_sync", "micro_batches": 3, "compute_s": 18}, (70, 11 + 2 * 6), "link"),
        ({"kind": "lora", "micro_batches": 3}, (60, 6), "link"),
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
        ({"record": IDLE}, "NCCL uses no network"),
        ({"record": None}, "keep their own transport"),
        ({"plain_record": IDLE}, "Remove the plugin from NCCL's configuration"),
    ],
)
def test_the_last_line_is_the_advice(options, advice):
    assert advice in report.as_text(findings(**options)).splitlines()[-1]


@pytest.mark.parametrize(
    ("digests", "operation", "is_on_sockets", "word", "faults", "advice"),
    [
        ("aaaa", "all-reduce", True, "equal", [], "Start the job"),
        ("aaxa", "broadcast", True, "WRONG", ["Bits differ"], "results differ"),
        ("aaax", "broadcast", True, "WRONG", ["Bits differ"], "results differ"),
        ("aaxx", "all-reduce", False, "WRONG", ["Bits differ"], "results differ"),
        ("xaaa", "broadcast", False, "NCCL WRONG", ["without the plugin"], "NCCL itself"),
        ("xaaa", "all-reduce", True, "NCCL WRONG", ["without the plugin"], "NCCL itself"),
        ("xaaa", "all-reduce", False, "equal*", [], "Start the job"),
        ("axaa", "broadcast", True, "NCCL WRONG", ["with threads"], "NCCL itself"),
        ("axaa", "all-reduce", False, "NCCL WRONG", ["with threads"], "NCCL itself"),
        ("xyaa", "broadcast", True, "UNDECIDED", ["neither", "two runs"], "not confirmed"),
        ("xyaa", "all-reduce", False, "UNDECIDED", ["neither"], "not confirmed"),
        ("xaay", "broadcast", True, "WRONG", ["Bits differ", "two runs"], "results differ"),
        ("xaxa", "all-reduce", False, "WRONG", ["Bits differ"], "results differ"),
    ],
)
def test_a_wrong_bit_is_reported_and_blamed_on_its_run(
    digests, operation, is_on_sockets, word, faults, advice
):
    found = findings(digests=digests, operation=operation, is_on_sockets=is_on_sockets)
    assert re.search(
        rf"(?m)^{operation} +new values .*\d +{re.escape(word)}$", report.as_text(found)
    )
    for fault, part in zip(found.faults, faults, strict=True):
        assert part in fault
        assert f"on ranks [1]: {operation} of" in fault
    assert advice in found.advice
    assert any(t.wrong_ranks for t in found.timings) == (word == "WRONG")


def on_link(job, kind, ranks, megabits, latency_s):
    """Return the samples on a link of fixed rate and latency, and the time of every operation."""
    times = []

    def seconds_of(operation, elements):
        sent = 2 * elements * (1 - 1 / ranks) * (2 if operation == "all-reduce" else 1)
        times.append(latency_s + 8 * sent / (1e6 * megabits))
        return times[-1]

    plan = make_plan(job, kind, ranks, seconds_of)
    assert all(elements > 0 and elements % ranks == 0 for *_, elements in plan)
    return [Sample(*each, [seconds_of(each[0], each[2])], "") for each in plan], times


@pytest.mark.parametrize("megabits", [2, 20, 300, 100_000])
@pytest.mark.parametrize("latency_s", [0, 0.15, 3])
@pytest.mark.parametrize(
    ("kind", "parameters", "messages", "model_passes"),
    [
        ("lora", 40 * 25 * 2**20, 2 * 40, 2),  # These are layers of 50 MiB.
        ("fsdp", 2**20, 3 * 16, 3),
        ("ddp", 40 * 25 * 2**20, 80, 2),  # These are buckets of 25 MiB.
    ],
)
def test_latency_counts_once_per_layer_or_bucket(
    kind, parameters, messages, model_passes, megabits, latency_s
):
    job = Job(parameters, "bf16", 0)
    samples, _ = on_link(job, kind, 2, megabits, latency_s)
    runs = {
        name: [Run("h", 8, {}, {}, 10**12, samples, record=record)] * 2
        for name, record in {PLAIN: None, PLUGIN: SENT, THREADED: None, FORCED: SENT}.items()
    }
    expected = messages * latency_s + model_passes * 8 * parameters / (1e6 * megabits)
    assert compare(job, kind, runs, "").prediction.plain_s == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize("ranks", [2, 24, 1024])
def test_a_long_link_is_timed_with_whole_layers(ranks):
    samples, _ = on_link(Job(10**9, "bf16", 0), "fsdp", ranks, 300, 0.15)
    timed = {(each.operation, each.data): each.elements for each in samples}
    for case in [("all-gather", UPDATED), ("all-gather", FROZEN), ("reduce-scatter", NEW)]:
        assert timed[case] == pytest.approx(25 * 2**20, abs=ranks)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("ranks", "megabits"), [(2, 1), (2, 50), (64, 10), (64, 300)])
def test_a_slow_link_gets_smaller_operations(kind, ranks, megabits):
    samples, times = on_link(Job(10**9, "bf16", 0), kind, ranks, megabits, 0.04)
    assert max(times) <= 4.1
    assert sum(each.seconds[0] * (4 if each.data == NEW else 6) for each in samples) < 120


@pytest.mark.parametrize("flag", ["--local_rank=1", "--local-rank=1"])
def test_a_launchers_argument_is_accepted(flag, capsys, monkeypatch):
    monkeypatch.delenv("RANK", raising=False)
    with pytest.raises(SystemExit, match="2"):
        main([flag, "--nccl=zero3", "--parameters=1M", "--dtype=bf16", "--step-ms=1"])
    assert "start it with torchrun" in capsys.readouterr().err


@pytest.mark.parametrize(
    "options", [{}, {"compute_s": 29}, {"threaded_s": 0.1}, {"record": BEHIND}]
)
def test_on_one_machine_the_report_has_the_bytes_and_no_times(options):
    found = findings(is_rehearsal=True, **options)
    text = report.as_text(found)
    assert f"should send {share_of_bytes(found.job, 'fsdp', 2):.0%} of" in found.advice
    assert "gradwire nccl --rehearse --" in found.advice
    assert not re.search("Do not use|Predicted step|Speed-up|plugin's limit", text)


@pytest.mark.parametrize(("ranks", "history"), [(None, 2000), (12, 3666)])
def test_one_machine_predicts_for_the_given_ranks_whatever_its_own_memory(ranks, history):
    found = findings(is_rehearsal=True, budget=0, ranks=ranks)
    assert (found.ranks, found.predicted_ranks) == (2, ranks or 2)
    # The coder of deltas keeps state between calls, which moves the share by about 0.0003.
    expected = share_of_bytes(found.job, "fsdp", ranks or 2)
    assert found.prediction.bytes_share == pytest.approx(expected, abs=0.001)
    assert found.prediction.history_bytes == history
    text = report.as_text(found)
    assert f"divided by {ranks or 2} " in text
    assert "The history needs" in text
    assert not re.search("may take|plugin's limit", text)
    assert ("--ranks" in found.advice) == (ranks is None)


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        *[(f"--nccl=ddp --ranks={n}", "a whole number from 2") for n in (1, 2.5, 2**20 + 1)],
        *[(f"--nccl=ddp --ranks={n}", "start it with torchrun") for n in (2, 2**20)],
        ("--ranks=2", "only with --nccl"),
    ],
)
def test_the_ranks_are_checked(capsys, flags, message):
    with pytest.raises(SystemExit):
        main([*flags.split(), "--parameters=1M", "--dtype=bf16", "--step-ms=1"])
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(("ranks", "size"), [(2, "8g"), (16, "16g")])
def test_a_lack_of_shared_memory_gets_a_size(ranks, size):
    failed = [Run("h0", 8, {}, {}, failure="/dev/shm is too small")] * ranks
    assert f"--shm-size={size}" in compare(Job(1, "bf16", 0), "ddp", {PLAIN: failed}, "").advice


def test_on_one_machine_a_wrong_bit_is_still_the_advice():
    assert "results differ" in findings(is_rehearsal=True, digests="aaax").advice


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
    assert "reduced once" in report.as_text(findings("fsdp_no_sync", micro_batches=4))


@pytest.mark.parametrize(
    "flag", ["learning-rate=0", "learning-rate=nan", "micro-batches=0", "micro-batches=1.5"]
)
def test_a_bad_learning_rate_or_count_is_refused(flag, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["--nccl=ddp", "--parameters=1M", "--dtype=bf16", "--step-ms=1", f"--{flag}"])
    assert f"--{flag.partition('=')[0]}: expected a" in capsys.readouterr().err
