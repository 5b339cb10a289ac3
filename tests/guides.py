"""Runs the script with which a guide opens, as torchrun would."""

import contextlib
import io
import os
import re
from pathlib import Path

import torch.distributed as dist
from ranks import act_as_launcher, free_port, run_ranks, successes

ROOT = Path(__file__).resolve().parents[1]


def page_of(name):
    name = name.partition("#")[0]
    return (ROOT / ("" if name == "README" else "docs/guide") / f"{name}.md").read_text()


def section_of(name):
    """After a `#`, the name may have the heading of a section."""
    text = page_of(name)
    if heading := name.partition("#")[2]:
        text = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return text


def snippets_of(name):
    return re.findall(r"```python\n(.*?)```", section_of(name), re.DOTALL)


def run_guide(name, folder, before="", after=""):
    """Return what each rank prints. before, after: code to run with the script's."""
    page = page_of(name)
    command = r"(?<!-- )torchrun --nproc-per-node (\d) train\.py"
    world = int(re.search(command, section_of(name) + page)[1])
    code = snippets_of(name)[0]
    if "in place of `attach` in [the DDP script]" in page:
        start, end = re.split(r"^state = .*\n", snippets_of("ddp")[0], flags=re.MULTILINE)
        code = start + code + end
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
