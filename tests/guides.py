"""Runs the script with which a guide opens, as torchrun would."""

import contextlib
import io
import os
import re
from pathlib import Path

import torch.distributed as dist
from ranks import act_as_launcher, free_port, run_ranks, successes

ROOT = Path(__file__).resolve().parents[1]


def run_guide(name, folder, before="", after=""):
    """Return what each rank prints. before, after: code to run with the script's."""
    page = (ROOT / ("" if name == "README" else "docs/guide") / f"{name}.md").read_text()
    world = int(re.search(r"torchrun --nproc-per-node (\d) train\.py", page)[1])
    code = re.search(r"```python\n(.*?)```", page, re.DOTALL)[1]
    body, end, _ = code.partition("dist.destroy_process_group()")
    return successes(run_ranks(run_script, world, before + body + after + end, folder, free_port()))


def run_script(rank, world, code, folder, port):
    dist.barrier()
    dist.destroy_process_group()
    act_as_launcher(rank, world)
    os.environ["MASTER_PORT"] = str(port)
    os.chdir(folder)
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        exec(code, {"__name__": "__main__"})
    return printed.getvalue()
