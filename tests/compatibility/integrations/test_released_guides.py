"""The scripts for frameworks in the manual of 0.19.0 run unchanged on today's code.

`make test-integrations` and `make test-federated` each run their part.
"""

import os
import sys

import pytest
from compatibility import manual
from pages import ROOT, run

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of the frameworks' imports

SCRIPTS = {
    "transformers": """
@guide/integrations#0
print(trainer.state.log_history[0]["gradwire/size_fraction"])
""",
    "accelerate": """
import accelerate, gradwire.torch, torch
accelerator = accelerate.Accelerator(cpu=True)
model = torch.nn.Linear(256, 256)
optimizer = torch.optim.AdamW(model.parameters())
@guide/integrations#2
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


def test_the_comparison_of_specs_for_trainers_gives_a_table_and_a_plot(tmp_path):
    blocks = "\n".join(f"@guide/own-model#{number}" for number in (0, 1, 3))
    script = manual.with_blocks(manual.unpack(tmp_path), blocks)
    assert "steps=400," in script
    command = [sys.executable, "-c", script.replace("steps=400,", "steps=2,")]
    assert "compression ratio" in run(command, cwd=tmp_path)
    assert (tmp_path / "comparison.png").stat().st_size


@pytest.mark.timeout(400)
def test_the_federated_example_of_flower_trains(tmp_path):
    # On a busy machine, the log that `flwr run` streams may lack its last lines.
    log = tmp_path / "all.log"
    handler = f"logging.getLogger('flwr').addHandler(logging.FileHandler({str(log)!r}))"
    (tmp_path / "sitecustomize.py").write_text(f"import logging\n{handler}")
    script = manual.unpack(tmp_path) / "examples/flower/run.py"
    run([sys.executable, script, "--rounds=1"], env=os.environ | {"PYTHONPATH": str(tmp_path)})
    assert "Received 2 results and 0 failures" in log.read_text()


@pytest.mark.timeout(400)
def test_the_federated_example_of_torchft_trains(tmp_path):
    script = manual.unpack(tmp_path) / "examples/torchft_replicas.py"
    assert "quorum of 2" in run([sys.executable, script]).rsplit("starting replica 0", 1)[1]
