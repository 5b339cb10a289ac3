"""The commands and scripts that the manual gives to users of GPUs, taken from its pages.

Only in the exhaustive tier does a node have the eight GPUs that the pages name.
"""

import contextlib
import os
import re
import subprocess
from pathlib import Path

import pytest
from guides import page_of, run_guide, snippets_of
from ranks import free_port

from testbed import ROOT, links
from testbed.cuda import ON_CUDA, OPTIONAL_PACKAGES
from testbed.nccl.ranks import networks
from testbed.nccl.torchrun import run_on_hosts
from testbed.training import SMALL, local_model
from testbed.training.results import load, outcome

pytestmark = pytest.mark.pages
PREFIX = "gradwire nccl -- "


def command_in(page, start):
    text = page_of(page).replace("\\\n", "")
    return re.search(rf"^{start}.*", text, re.MULTILINE)[0]


@pytest.fixture
def on_nodes(tmp_path):
    """Types a command on node0 and node1, which a slow link connects, and returns their output."""

    def type_command(command, gpus, link="200mbit", **variables):
        with contextlib.ExitStack() as cleanup:
            try:
                spaces = cleanup.enter_context(links.network(links.Link.parse(link), 2))
            except (OSError, RuntimeError) as error:
                pytest.skip(f"needs root and network namespaces: {error}")
            command = command.replace("--nproc-per-node 8", f"--nproc-per-node {gpus}")
            shell = [ON_CUDA, "bash", "-c", command]
            commands = [[*node, *shell] for node in links.as_named_nodes(spaces, tmp_path)]
            variables["NCCL_SOCKET_IFNAME"] = links.INTERFACE
            return run_on_hosts(commands, variables, tmp_path, timeout=1200)

    return type_command


@pytest.mark.realtime
@pytest.mark.parametrize(
    ("model", "gpus", "most"),
    [(SMALL, 1, 0.35), (SMALL, 8, 0.7), ("distilbert/distilgpt2", 2, 0.31)],
    ids=["small", "eight_gpus", "pretrained"],
)
@pytest.mark.exhaustive(except_for=["small"])
def test_the_first_command_of_the_readme(on_nodes, tmp_path, model, gpus, most):
    arguments = [".", "full", f"--model={local_model(model)}"]
    (tmp_path / "train.py").write_text(f"from testbed.training.main import main\nmain({arguments})")
    command, runs = command_in("README", PREFIX), []
    assert command == command_in("gpu", PREFIX)
    for network, typed in [("Socket", command.removeprefix(PREFIX)), ("gradwire", command)]:
        logs = on_nodes(typed, gpus, "100mbit" if model == SMALL else "500mbit")
        assert [networks(log) for log in logs] == [{network}] * 2
        runs.append(load(tmp_path, "full", 2 * gpus))
    plain, coded = runs
    assert outcome(coded) == outcome(plain)
    print(f"sent {coded[0].bytes_per_step:,.0f} of {plain[0].bytes_per_step:,.0f} bytes per step")
    assert coded[0].bytes_per_step <= most * plain[0].bytes_per_step
    for log in logs:
        print(*re.findall(r"gradwire: \[.* sent .*", log), sep="\n")
        assert re.search(r"(this rank|node's \d ranks) sent .*%.* and received .*%", log)
        assert re.search(r"of the bytes sent recently, \d+% ", log)


def test_the_guides_rehearsal_and_the_same_command_on_sockets(tmp_path):
    script = "from testbed.training.main import main\nmain(['.', 'lora', '--steps=12'])"
    (tmp_path / "train.py").write_text(script)
    command = command_in("gpu", "gradwire nccl --rehearse")
    command = command.replace("--nproc-per-node 4", "--standalone --nproc-per-node 2")
    runs = []
    for network, typed in [("Socket", f"GRADWIRE_DISABLE=1 {command}"), ("gradwire", command)]:
        (log,) = run_on_hosts([[ON_CUDA, "bash", "-c", typed]], {}, tmp_path, timeout=1200)
        assert networks(log) == {network}
        runs.append(outcome(load(tmp_path, "lora", 2)))
    assert runs[0] == runs[1]
    summary = log[log.rindex("gradwire: ") :]
    assert summary.startswith("gradwire: rehearsal with 2 GPUs as 2 nodes")
    # The first of the 12 steps fills the history, which adds 6 points.
    sent, plain = re.search(r"sent ([\d.]+) MB instead of ([\d.]+) MB", summary).groups()
    assert float(sent) < 0.15 * float(plain)
    # A rank stores 3.3 MB of weights. Each of its four connections may round that up by 2.1 MB.
    assert 3.3 < float(re.search(r"History .*? ([\d.]+) MB", summary)[1]) < 12


def test_the_guides_rehearsal_of_hybrid_shard_sends_only_gradients(tmp_path):
    (tmp_path / "train.py").symlink_to(Path(__file__).with_name("hybrid_shard_job.py"))
    command = re.search(r"gradwire nccl --rehearse -- bash -c '[^']*'", page_of("gpu"))[0]
    variables = {"PET_MASTER_PORT": str(free_port())}
    (log,) = run_on_hosts([[ON_CUDA, "bash", "-c", command]], variables, tmp_path, timeout=1200)
    print(summary := log[log.rindex("gradwire: rehearsal") :])
    assert summary.startswith("gradwire: rehearsal with 4 GPUs as 2 nodes")
    assert "HYBRID_SHARD" not in summary
    sent, plain = map(
        float, re.search(r"sent ([\d.]+) MB instead of ([\d.]+) MB", summary).groups()
    )
    # In each of 8 steps, a node sends the bf16 gradients of two layers once.
    assert plain == pytest.approx(8 * 2 * 2 * 768**2 / 1e6, abs=0.1)
    # Two nodes send 67% of this job's bytes, and full sharding sends less than half.
    assert sent / plain == pytest.approx(0.67, abs=0.05)


def test_a_batch_script_selects_the_plugin_and_its_job_exits_without_clean_up(on_nodes, tmp_path):
    (tmp_path / "train.py").symlink_to(Path(__file__).with_name("exit_job.py"))
    lines = [command_in("gpu", "variables="), "exec " + command_in("gpu", PREFIX)[len(PREFIX) :]]
    for log in on_nodes("\n".join(lines), 2):
        assert networks(log) == {"gradwire"}
        assert "gradients: [4.5]" in log


@pytest.mark.parametrize("gpus", [1, 2])
@pytest.mark.exhaustive
def test_the_doctor_for_the_plugin(on_nodes, gpus):
    report = "".join(on_nodes(command_in("doctor", "torchrun --nnodes"), gpus, NCCL_DEBUG="WARN"))
    assert len(re.findall(r" equal$", report, re.MULTILINE)) == 27
    assert "device CUDA stand-in" in report
    assert "Predicted step" in report


@pytest.mark.parametrize("size", ["1M", pytest.param("125M", marks=pytest.mark.exhaustive)])
def test_the_doctor_for_attach_warns_of_nothing(tmp_path, size):
    command = command_in("doctor", "torchrun --nproc(?!.*--nccl)")
    command = command.replace("torchrun", "torchrun --standalone")
    command = command.replace("125M", size)
    variables = {"NCCL_DEBUG": "WARN", "TORCH_CPP_LOG_LEVEL": "WARNING"}
    (report,) = run_on_hosts([[ON_CUDA, *command.split()]], variables, tmp_path, timeout=1200)
    assert "nccl" in report.lower()
    assert not re.findall(r".*(?:Warning|ProcessGroupNCCL).*", report)


@pytest.mark.parametrize(
    ("node", "printed"),
    [
        ("os.environ['RANK']", "device: sent 3[45]% of the bytes \n"),
        ("'0'", "plain: sent 100% of the bytes all ranks are on one node\n"),
    ],
)
def test_the_first_script_of_the_guide_to_gpus(tmp_path, node, printed):
    before = f"import os\nos.environ['NCCL_HOSTID'] = os.environ['GRADWIRE_NODE'] = {node}\n"
    assert all(re.fullmatch(printed, text) for text in run_guide("gpu", tmp_path, before))


def test_the_script_for_lossy_methods_on_gpus(tmp_path):
    after = "print(device.type, dist.get_backend(), model.module.weight.sum().item())\n"
    first, second = run_guide("ddp#On GPUs", tmp_path, after=after)
    assert first == second
    assert first.startswith("cuda nccl")


def test_the_script_of_the_guide_to_deepspeed(tmp_path):
    before = f"import sys\nsys.path.append({OPTIONAL_PACKAGES!r})\n"
    after = "print('\\n', engine.device.type, model.weight.sum().item())\n"
    first, second = (
        text.split()[-2:] for text in run_guide("backend#DeepSpeed", tmp_path, before, after)
    )
    assert first == second
    assert first[0] == "cuda"


@pytest.mark.parametrize(
    "name",
    [
        *["README", "backend", "ddp", "integrations", "lossy", "networks", "sharding"],
        *["backend#Pipelines", "internet#DiLoCo", "internet#Gossip"],
        *["sharding#ShardedOptimizer", "sharding#Tensor and expert parallelism"],
        *["lossy#Choosing a method", "lossy#A method per tensor", "lossy#Quantizing on the device"],
    ],
)
@pytest.mark.exhaustive
def test_a_script_for_cpus_also_runs_on_a_machine_with_gpus(name, tmp_path):
    assert all(
        text.endswith("done\n") for text in run_guide(name, tmp_path, after="print('done')\n")
    )


def test_the_guides_lines_for_hsdp_on_gpus(tmp_path):
    mesh, _, attach, save = snippets_of("sharding#Lossy gradients")[0].splitlines()
    after = f"""
import torch.distributed.checkpoint as dcp
from torch.distributed import init_device_mesh
from torch.distributed.checkpoint.state_dict import get_state_dict
nodes, gpus_per_node, folder = 2, 1, "checkpoint"
{mesh}
model = torch.distributed.fsdp.fully_shard(torch.nn.Linear(256, 256), mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters())
{attach}
model(torch.randn(32, 256, device=device)).square().mean().backward()
optimizer.step()
weights, moments = get_state_dict(model, optimizer)
{save}
print(*dcp.FileSystemReader(folder).read_metadata().state_dict_metadata)
"""
    assert all("gradwire." in keys for keys in run_guide("ddp#On GPUs", tmp_path, after=after))


@pytest.mark.exhaustive
def test_make_test_gpu():
    done = subprocess.run(
        ["make", "--assume-old=build", "test-gpu", "GPU_PYTHON=python"],
        cwd=ROOT,
        env=os.environ | {"PYTEST_ADDOPTS": "--numprocesses=2"},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    print(done.stdout)
    assert done.returncode == 0
    skipped = re.findall(r"^SKIPPED .*?: (.*)", done.stdout, re.MULTILINE)
    assert set(skipped) == {"reads what the simulation observes"}
