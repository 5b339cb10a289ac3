"""`gradwire nccl -- deepspeed` reaches the other nodes with the plugin and its settings."""

import os
import platform
import subprocess
import sys

import pytest
from cli_testing import ROOT, TOOL

from testbed.nccl import ranks

#: The launcher asks the accelerator which variables to pass on.
DEEPSPEED = f"""#!{sys.executable}
from deepspeed.accelerator.cuda_accelerator import CUDA_Accelerator
from deepspeed.launcher import runner
runner.get_accelerator().export_envs = lambda: CUDA_Accelerator.export_envs(None)
runner.main()
"""
#: In place of logging in, this prints the environment that the remote command would have.
PDSH = '#!/bin/sh\nfor word; do case $word in export*) env -i sh -c "$word env";; esac; done'
ACCELERATE = f"""{sys.executable} -m accelerate.commands.launch --use_deepspeed --num_machines 2 \
    --num_processes 2 --deepspeed_hostfile hosts --deepspeed_multinode_launcher pdsh \
    --main_process_ip 127.0.0.1 --main_process_port 29500 --machine_rank 0 \
    --zero_stage 3 train.py"""
LAUNCH_DEEPSPEED = "deepspeed --hostfile hosts --master_addr 127.0.0.1 train.py"


@pytest.fixture
def launch(tmp_path):
    if not (ROOT / "build/deepspeed").is_dir():
        pytest.skip("needs DeepSpeed")
    for name, text in {"deepspeed": DEEPSPEED, "pdsh": PDSH, "ssh": "#!/bin/sh\n"}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    (tmp_path / "hosts").write_text("node0 slots=1\nnode1 slots=1\n")
    (tmp_path / ".deepspeed_env").write_text("OWN=1\nLD_LIBRARY_PATH=/own")
    variables = {
        "PATH": f"{tmp_path}:{os.defpath}",
        "PYTHONPATH": str(ROOT / "build/deepspeed"),
        "HOME": str(tmp_path),
        "GRADWIRE_NCCL_THREADS": "3",
    }

    def launch(words, prefix=(TOOL, "nccl", "--force")):
        command = [*prefix, *words.split()]
        text = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True, timeout=300)
        return set(text.splitlines())

    return launch


def test_remote_ranks_get_the_plugin_and_keep_the_users_variables(launch):
    assert launch(LAUNCH_DEEPSPEED) >= {
        "OWN=1",
        f"LD_LIBRARY_PATH={TOOL.resolve().parent}:/own",
        "NCCL_NET_PLUGIN=gradwire",
        "NCCL_GRADWIRE_FORCE=1",
        "NCCL_GRADWIRE_THREADS=3",
    }


def test_accelerate_passes_the_plugin_on_and_leaves_the_users_file_unchanged(tmp_path, launch):
    before = (tmp_path / ".deepspeed_env").read_text()
    remote = launch(ACCELERATE)
    assert remote >= {"OWN=1", "NCCL_NET_PLUGIN=gradwire", "NCCL_GRADWIRE_THREADS=3"}
    assert (tmp_path / ".deepspeed_env").read_text() == before


@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs the stand-in for the GPU")
def test_what_accelerate_saves_from_a_script_does_not_select_the_plugin_later(tmp_path, launch):
    def log_of_rank(remote):
        lines = [line for line in remote if line.startswith(("NCCL_", "ACCELERATE_"))]
        with ranks.Rank(0, tmp_path / "log", {"NCCL_MAX_NCHANNELS": "1"}, ["env", *lines]) as rank:
            ranks.join([rank], "world")
            rank.ask("destroy world")
            rank.finish()
            return rank.log()

    ranks.install(ranks.RELEASE)
    (tmp_path / ".deepspeed_env").unlink()
    (tmp_path / "train.sh").write_text(ACCELERATE)
    assert "Using network gradwire" in log_of_rank(launch("sh train.sh"))
    later = log_of_rank(launch(LAUNCH_DEEPSPEED, prefix=[]))
    assert "Using network Socket" in later
    assert "from an earlier job" in later
