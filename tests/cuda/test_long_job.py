"""A DPO job of 300 steps under a memory limit."""

import contextlib
import json
from pathlib import Path
from statistics import mean

import pytest
from nccl.jobs import CLI, SOCKET

from testbed.cgroups import memory_limit
from testbed.nccl.torchrun import torchrun

SCRIPT = [Path(__file__).with_name("dpo_job.py"), "300", CLI]
LIMIT_BYTES = 1536 * 2**20


def run(folder, command, variables):
    folder.mkdir()
    with contextlib.ExitStack() as cleanup:
        try:
            limits = [cleanup.enter_context(memory_limit(LIMIT_BYTES)) for _ in range(2)]
        except OSError as error:
            pytest.skip(f"needs root and a memory cgroup: {error}")
        prefixes = [[*limit, *command] for limit in limits]
        torchrun(SCRIPT, prefixes, 1, variables, folder)
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]


@pytest.mark.exhaustive
@pytest.mark.timeout(3600)
def test_dpo_keeps_nccls_weights_its_gain_and_flat_memory(tmp_path):
    plain = run(tmp_path / "plain", [], SOCKET)
    always = {"GRADWIRE_NCCL_COMPRESS": "always"}
    coded = run(tmp_path / "plugin", [CLI, "nccl", "--force", "--"], always)
    for expected, found in zip(plain, coded, strict=True):
        for name in ("losses", "evaluations", "checkpoints"):
            assert found[name] == expected[name]
        assert mean(found["losses"][-100:]) < mean(found["losses"][:100])
        records = [each["record"] for each in found["observations"]]
        assert records[-1]["history"]["limit"]["bytes"] == LIMIT_BYTES
        held = [record["history"]["held_bytes"] for record in records]
        assert max(held[4:]) <= 1.1 * max(held[:3])
        resident = [each["resident_bytes"] for each in found["observations"]]
        assert resident[-1] < 1.02 * resident[5]
        # Gradients are a quarter of the bytes and shrink to 0.67. Checkpoints add 0.02.
        wire, sent = (records[-1][key] - records[-4][key] for key in ("wire_bytes", "sent_bytes"))
        assert wire < 0.25 * sent
