"""gradwire.doctor: its model of a step, its advice, its checks, and the command."""

import contextlib
import io
import json
import os

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import accelerator  # noqa: E402
from gradwire.doctor import report, trials  # noqa: E402
from gradwire.doctor.__main__ import _libraries_print_to_stderr, main  # noqa: E402
from gradwire.doctor.examination import Findings, Prediction, examine  # noqa: E402
from gradwire.doctor.job import Cost, Job  # noqa: E402
from gradwire.doctor.network import Network, Node, tcp_limits  # noqa: E402
from gradwire.doctor.trials import Contender, Trial  # noqa: E402
from ranks import free_port, run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402

BUCKET = 25 * 2**20 // 2
STOCK = {
    "tcp_congestion_control": "cubic",
    "tcp_rmem": "4096 131072 6291456",
    "tcp_wmem": "4096 16384 4194304",
    "tcp_slow_start_after_idle": "1",
}


def two_nodes(round_trip_s, tcp=STOCK):
    nodes = [Node(f"h{r}", [r], f"10.0.0.{r}", "eth0", "why", "cpu", 8, 3, tcp, {}) for r in (0, 1)]
    return Network(nodes, 125e6, round_trip_s, 1)


def test_a_step_overlaps_all_buckets_but_the_last_or_waits_for_the_link():
    job = Job(4 * BUCKET, "bf16", 3.0)  # buckets are ready after 1.5, 2, 2.5 and 3 s
    assert job.step_s(Cost(0.1, 0.25 / BUCKET)) == pytest.approx(3 + 0.25 + 0.1)
    assert job.step_s(Cost(0.1, 2 / BUCKET)) == pytest.approx(1.5 + 4 * 2 + 0.1)
    assert Job(1000, "f32", 3.0).step_s(Cost(0, 1e-3)) == pytest.approx(4)


def test_noise_gives_no_negative_cost():
    assert Cost.fit((1, 3.0), (4, 9.0)) == Cost(1, 2)
    assert Cost.fit((1, 1.0), (4, 8.0)) == Cost(0, 2)
    assert Cost.fit((1, 9.0), (4, 8.0)) == Cost(0, 2)
    assert Cost.fit((4, 9.0), (4, 8.0)) == Cost(0, 2)


def test_only_settings_that_limit_the_link_are_named():
    buffers, idle, congestion = (limit["remedy"] for limit in tcp_limits(two_nodes(0.08), 2e6))
    assert 'tcp_rmem="4096 131072 67108864"' in buffers  # the power of two above 4 x 10 MB
    assert idle == "sysctl -w net.ipv4.tcp_slow_start_after_idle=0"
    assert congestion.endswith("=bbr")
    assert [limit["remedy"] for limit in tcp_limits(two_nodes(0.01), 100e6)] == [idle]
    assert tcp_limits(two_nodes(0.0002), 2e6) == tcp_limits(two_nodes(0.08, {}), 2e6) == []


@pytest.mark.parametrize(
    ("steps", "ending"),
    [
        ({"lossless": 0.5, "qsgd": 0.48}, 'attach(model, "lossless")'),
        ({"lossless": 0.95, "qsgd": 0.5}, 'attach(model, "qsgd")'),
        ({"fp16_hook": 0.5, "lossless": 1.2, "qsgd": 0.6}, "no spec makes a step clearly faster."),
    ],
)
def test_the_report_ends_with_a_line_that_clearly_pays_or_with_none(steps, ending):
    predictions = [
        Prediction(Contender(name), Trial(Cost(0, 0), [], 0, None), step_s, 1 / step_s)
        for name, step_s in ({"plain": 1} | steps).items()
    ]
    text = report.as_text(Findings(Job(1, "f32", 0), "gloo", 1e6, two_nodes(0), [], predictions))
    assert text.endswith(ending)
    assert ("will not help" in text) == (steps["lossless"] > 0.9)


@pytest.mark.parametrize(
    ("backend", "step_s", "is_advised"),
    [
        ("nccl", 0.5, True),
        ("cpu:gloo,cuda:nccl", 0.5, True),
        ("nccl", 1, False),
        ("gloo", 0.5, False),
    ],
)
def test_under_nccl_the_plugin_is_the_first_advice(backend, step_s, is_advised):
    predictions = [
        Prediction(Contender(name), Trial(Cost(0, 0), [], 0, None), seconds, 1 / seconds)
        for name, seconds in {"plain": 1, "lossless": step_s}.items()
    ]
    findings = Findings(Job(1, "autocast", 0), backend, 1e6, two_nodes(0), [], predictions)
    advice = report.advice(findings)
    assert ("    gradwire nccl -- torchrun ..." in advice[:2]) == is_advised
    assert bool(json.loads(report.as_json(findings))["command"]) == is_advised
    assert ("gradient accumulation" in advice[-1]) == (step_s < 1)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--parameters many", "such as 350M"),
        ("--parameters 0", "such as 350M"),
        ("--step-ms nan", "at least 0"),
        ("--timeout 0", "--timeout: expected a positive"),
        ("--specs zip", "zip"),
        ("--nccl ddp --specs qsgd", "do not apply with --nccl"),
        ("", "start it with torchrun"),
    ],
)
def test_bad_arguments_are_explained(arguments, message, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(f"--parameters 1.3B --dtype bf16 --step-ms 1 {arguments}".split())
    assert message in capsys.readouterr().err


def test_what_libraries_print_stays_out_of_the_report(capfd):
    with _libraries_print_to_stderr():
        os.write(1, b"connected")
    os.write(1, b"report")
    assert capfd.readouterr() == ("report", "connected")


def doctor(rank, world, port, arguments, breaks):
    dist.barrier()
    dist.destroy_process_group()
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(world), GRADWIRE_NODE=str(rank // 2))
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port))
    if breaks:  # a hook that does not communicate
        trials.fp16_compress_hook = torch.distributed.algorithms.ddp_comm_hooks.debugging.noop_hook
    with contextlib.redirect_stdout(io.StringIO()) as output:
        return main(f"--parameters 50k --step-ms 3 {arguments}".split()), output.getvalue()


@pytest.mark.slow
def test_the_command_times_and_checks_each_contender():
    arguments = "--dtype autocast --specs lossless qsgd blockwise --json"
    (code, text), *others = successes(run_ranks(doctor, 3, free_port(), arguments, False))
    assert [code, *others] == [0, (0, ""), (0, "")]
    found = json.loads(text)
    assert [node["ranks"] for node in found["network"]["nodes"]] == [[0, 1], [2]]
    assert [(p["name"], p["local_group"], p["is_lossy"]) for p in found["predictions"]] == [
        ("plain", None, False),
        ("fp16_hook", None, True),
        ("lossless", None, False),
        ("lossless", "auto", False),
        ("qsgd", "auto", True),
        ("blockwise", "auto", True),
    ]
    assert all(p["fault"] is None and p["step_s"] > 0.003 for p in found["predictions"])
    assert found["predictions"][2]["relative_error"] == found["predictions"][0]["relative_error"]


@pytest.mark.slow
def test_wrong_gradients_fail_the_self_test():
    results = successes(run_ranks(doctor, 2, free_port(), "--dtype f32 --specs lossless", True))
    assert [code for code, _ in results] == [1, 1]
    assert results[0][1].endswith("fp16_hook: the ranks have different gradients\n")


def examine_device(rank, world, device):
    findings = examine(Job(50_000, "autocast", 0), ["lossless", "qsgd"], device)
    return len(findings.predictions), findings.faults


@pytest.mark.slow
def test_the_doctor_runs_on_an_accelerator_and_its_backend():
    assert accelerator.run(examine_device, 2) == [(4, [])] * 2
