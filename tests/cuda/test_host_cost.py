import subprocess
import sys

import pytest
import torch
from safetensors.torch import save_file

from bench.nccl.host_cost.gradients import varied
from bench.nccl.host_cost.references import Setting, compile_trial, setting_of
from testbed import ROOT


def test_ranks_and_steps_get_different_gradients():
    sample = [torch.arange(1.0, 129).view(64, 2)]
    found = [next(varied(sample, rank, step)) for rank in range(2) for step in range(130)]
    assert len({x.numpy().tobytes() for x in found}) == len(found)


def test_the_references_match_the_spec_and_the_optimizer():
    assert setting_of("topk", "sgd") == Setting(0.01, has_momentum=False)
    assert setting_of("dgc(warmup=0,keep=0.02)", "sgd") == Setting(0.02, has_momentum=True)
    assert setting_of("dgc", "adamw") == Setting(0.001, has_momentum=False)
    assert setting_of("powersgd", "sgd") is None


def test_a_trial_that_selects_other_values_is_refused(tmp_path):
    (source := tmp_path / "trial.cc").write_text('extern "C" long sparse_pass(...) { return 0; }')
    with pytest.raises(RuntimeError, match="selects other values"):
        compile_trial(source, tmp_path)


@pytest.mark.exhaustive
def test_the_benchmark_finds_the_time_and_the_memory_of_the_residual(tmp_path):
    torch.manual_seed(0)
    gradients = {str(i): torch.randn(512, 512).bfloat16() for i in range(32)}
    save_file(gradients, tmp_path / "gradients.safetensors")
    command = [sys.executable, "-m", "bench.nccl.host_cost", "topk", "--per-node=1", "--steps=1"]
    command += [f"--gradients={tmp_path}/gradients.safetensors", f"--baseline={ROOT}"]
    subprocess.run([*command, f"--output={tmp_path}/cost.md"], cwd=ROOT, check=True)
    lines = (tmp_path / "cost.md").read_text().splitlines()
    rows = {row[0]: row[1:] for row in (line[2:-2].split(" | ") for line in lines)}
    own_ns, process_ns, _, held_bytes, _, of_torch, of_baseline = map(float, rows["`topk`"])
    assert float(rows["without `attach`"][0]) == 0 < own_ns < process_ns
    assert held_bytes > 3  # The residual alone has 4.
    assert min(of_torch, of_baseline) > 0
