"""The scripts for frameworks in the manual of 0.17.0 run unchanged on today's code."""

import pytest
from compatibility import manual
from pages import ROOT

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of the frameworks' imports

SCRIPTS = {
    "transformers": """
@guide/frameworks#0
print(trainer.state.log_history[0]["gradwire/size_fraction"])
""",
    "accelerate": """
import accelerate, gradwire.torch, torch
accelerator = accelerate.Accelerator(cpu=True)
model = torch.nn.Linear(256, 256)
optimizer = torch.optim.AdamW(model.parameters())
@guide/frameworks#2
accelerator.backward(model(torch.randn(32, 256)).square().mean())
print(gradwire.torch.stats(model).size_fraction)
""",
    "deepspeed": f"""
import os, sys
sys.path.append({str(ROOT / "build/deepspeed")!r})
os.environ["DS_ACCELERATOR"] = "cpu"
@guide/backend#1
totals = [group.stats() for group in dist.distributed_c10d._world.pg_map]
print(max(totals, key=lambda stats: stats.sent_bytes).size_fraction)
""",
}


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_for_trainers_sends_fewer_bytes(name, tmp_path):
    for text in manual.run_on_ranks(manual.unpack(tmp_path), SCRIPTS[name], 2, tmp_path):
        assert 0 < float(text.split()[-1]) < 1
