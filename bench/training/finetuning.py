"""Run examples/finetune.py under torchrun on a shaped link, with gradwire and without it."""

import re
import statistics
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path

from bench.training.report import Row
from bench.training.suites import MODELS, Case
from testbed.launch import run_ranks
from testbed.links import address

SCRIPT = Path(__file__).resolve().parents[2] / "examples" / "finetune.py"


def compare(case: Case, warm_up: int, steps: int) -> Row:
    model = _download(MODELS[case.model][0] if case.model in MODELS else case.model)
    arguments = [f"--model={model}", f"--precision={case.dtype}", f"--steps={warm_up + steps}"]
    plain_losses, plain_ms = _parse_steps(_torchrun(case, [*arguments, "--plain"]))
    output = _torchrun(case, arguments)
    losses, steps_ms = _parse_steps(output)
    level = re.search(r"level (\d+)", output)
    return {
        **asdict(case),
        "spec": "lossless",
        "plain": {"step_ms": statistics.median(plain_ms[warm_up:])},
        "measured": {"step_ms": statistics.median(steps_ms[warm_up:])},
        "steps_ms": steps_ms[warm_up:],
        "losses": losses,
        "equal": losses == plain_losses,
        "level": int(level[1]) if level else None,
    }


def _download(model: str) -> str:
    """Return a local folder, because the hosts' namespaces cannot reach the hub."""
    from huggingface_hub import snapshot_download

    if Path(model).is_dir():
        return model
    patterns = ["*.json", "*.txt", "*.safetensors"]
    return str(snapshot_download(model, allow_patterns=patterns, ignore_patterns="*/*"))


def _torchrun(case: Case, arguments: list[str]) -> str:
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--master-addr={address(0)}"]
    torchrun += [f"--nnodes={case.hosts}", f"--nproc-per-node={case.per_host}"]
    commands = [
        [*torchrun, f"--node-rank={host}", str(SCRIPT), *arguments] for host in range(case.hosts)
    ]
    with tempfile.TemporaryFile("w+") as output:
        run_ranks(case.link, commands, output, case.per_host)
        output.seek(0)
        return output.read()


def _parse_steps(output: str) -> tuple[list[float], list[float]]:
    steps = re.findall(r"loss (\S+), (\d+) ms", output)
    return [float(loss) for loss, _ in steps], [float(ms) for _, ms in steps]
