"""DiLoCo resumes a state whose canonical spec an earlier release spelled differently."""

import copy

import pytest
import torch
from compatibility import scenarios
from ranks import run_ranks, successes

#: Up to 0.17.0, the first was canonical and meant the second.
SCRIPT, MEANING = "topk(keep=0.01)", "topk(delay=warn,min_count=0)"


def as_version_3(saved):
    """That version has neither a checksum nor the training field, which is the fifth here."""
    data = bytes(saved.numpy())
    fields = data[6 + data[5] : -8]
    assert fields[3:5] == bytes(2)  # The rank, the world size and the step take a byte each.
    data = b"GWLS" + bytes([3, len(SCRIPT)]) + SCRIPT.encode() + fields[:4] + fields[5:]
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def check_diloco(rank, world):
    first, advance = scenarios.diloco(MEANING, rank)
    advance(scenarios.BEFORE)
    checkpoint = copy.deepcopy(first.state_dict())
    expected = advance(scenarios.AFTER)
    first.close()
    ((state,),) = checkpoint["diloco"].values()
    state["origin"][1] = SCRIPT
    state["residuals"] = [{"lossy": as_version_3(parts["lossy"])} for parts in state["residuals"]]
    second, advance = scenarios.diloco(SCRIPT, rank)
    second.load_state_dict(checkpoint)
    assert torch.equal(advance(scenarios.AFTER), expected)
    second.close()


@pytest.mark.slow
def test_diloco_keeps_its_residuals_and_settings():
    successes(run_ranks(check_diloco, 2))
