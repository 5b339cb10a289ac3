"""The part of the demo that runs on NCCL."""

import re

import pytest

from examples import demo_nccl
from testbed.training.results import Result


def result(loss=1.0, weights="abc"):
    return Result([3.0, 2.0, loss], [0.1] * 3, [1000] * 3, weights)


@pytest.mark.parametrize(("last", "code"), [(result(), 0), (result(1.5), 1), (result(1.0, "x"), 1)])
def test_a_difference_on_any_rank_fails_the_demo(last, code, capsys):
    assert demo_nccl.report([result(), result()], [result(), last]) == code
    assert ("bit-identical" in capsys.readouterr().out) == (code == 0)


def test_other_machines_are_told_what_was_skipped(monkeypatch, capsys):
    monkeypatch.setattr("platform.machine", lambda: "aarch64")
    assert demo_nccl.main() == 0
    assert "Skipped the fine-tuning on NCCL" in capsys.readouterr().out


def test_the_demo_also_runs_without_an_emulated_link(monkeypatch, capsys):
    def refuse(*_, **__):
        raise RuntimeError("needs root")

    def forbid(_):
        raise demo_nccl.user_namespace.UnavailableError("it is forbidden")

    monkeypatch.setattr(demo_nccl.links, "network", refuse)
    monkeypatch.setattr(demo_nccl.user_namespace, "run_module", forbid)
    assert demo_nccl.main() == 0
    expected = r"(?s)stand-in.*loopback.*because it is forbidden.*bytes per step.*bit-identical"
    assert re.search(expected, capsys.readouterr().out)
