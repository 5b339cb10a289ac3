"""The guides open with scripts that run. Those with other packages are in tests/integrations."""

import re

import pytest
from guides import run_guide, snippets_of

pytestmark = pytest.mark.pages
MORE_STEPS = """
for step in range(3):
    model(torch.eye(256).roll(step + dist.get_rank(), 0)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
print(hash(tuple(model.module.weight.flatten().tolist())))
"""


@pytest.mark.parametrize(
    ("name", "most"),
    [
        ("README", 95),
        ("ddp", 95),
        pytest.param("sharding", 95, marks=pytest.mark.slow),
        pytest.param("networks", 95, marks=pytest.mark.slow),
        ("lossy", 15),
        ("lossy#Choosing a method", 5),
        ("lossy#Quantizing on the device", 30),
        pytest.param("sharding#Tensor and expert parallelism", 10, marks=pytest.mark.slow),
    ],
)
def test_a_guide_sends_fewer_bytes(name, most, tmp_path):
    shares = [float(re.search(r"([\d.]+)%", text)[1]) for text in run_guide(name, tmp_path)]
    assert 0 < sum(shares) / len(shares) < most


@pytest.mark.slow
def test_the_guides_delta_gathers_halve_the_bytes_between_nodes(tmp_path):
    before = 'import os\nos.environ["GRADWIRE_NODE"] = os.environ["RANK"]\n'
    for text in run_guide("sharding", tmp_path, before):
        assert 0 < float(re.search(r"([\d.]+)%", text)[1]) < 50


@pytest.mark.parametrize(
    ("name", "files"),
    [
        ("sharding#ShardedOptimizer", ["last.pt"]),
        ("internet#DiLoCo", ["diloco-0.pt", "diloco-1.pt"]),
        ("internet#Gossip", ["gossip-0.pt", "gossip-1.pt"]),
        ("ddp#On GPUs", []),
    ],
)
@pytest.mark.slow
def test_a_guide_trains_and_saves(name, files, tmp_path):
    assert run_guide(name, tmp_path) == ["", ""]
    assert sorted(path.name for path in tmp_path.iterdir()) == files


def test_the_guides_lossy_checkpoint_holds_all_that_changes(tmp_path):
    save, load, _ = snippets_of("lossy#Checkpoints")
    after = save + MORE_STEPS + load + MORE_STEPS
    for text in run_guide("lossy#Choosing a method", tmp_path, after=after):
        unbroken, resumed = text.split()[-2:]
        assert unbroken == resumed


def test_the_guides_preemption_saves_one_step_although_only_one_rank_has_the_signal(tmp_path):
    loop, load = snippets_of("lossy#Preemption")[0], snippets_of("lossy#Checkpoints")[1]
    before = """
import multiprocessing

def preempt(module, inputs):
    steps.append(None)
    if (len(steps), dist.get_rank()) == (2, 1):
        signal.raise_signal(signal.SIGUSR1)

multiprocessing.current_process().daemon = False  # A daemon may start no workers.
dataset, steps = torch.randn(3 * 32, 256), []
model.register_forward_pre_hook(preempt)
"""
    after = before + loop + "assert len(steps) == 2" + MORE_STEPS + load + MORE_STEPS
    texts = run_guide("lossy#Choosing a method", tmp_path, after=after)
    assert len({weights for text in texts for weights in text.split()[-2:]}) == 1


def test_the_rule_of_the_guide_to_policies_applies(tmp_path):
    plan = "{'bias': 'lossless', 'weight': 'powersgd'}\n"
    for text in run_guide("lossy#A method per tensor", tmp_path, after="print(state.plan())\n"):
        assert text.endswith(plan)


@pytest.mark.slow
def test_the_guides_retry_after_running_out_of_memory_gives_the_batchs_gradients(tmp_path):
    (retry,) = snippets_of("troubleshooting")
    check = f"""
def run_out_once(gradient):
    handle.remove()
    raise torch.OutOfMemoryError

def fail_in_backward(module, inputs, output):
    output.register_hook(run_out_once)

batch = torch.randn(32, 256)
handle = model[0].register_forward_hook(fail_in_backward)
{retry}
retried = [p.grad.to_local().tolist() for p in model.parameters()]
optimizer.zero_grad()
for half in batch.chunk(2):
    (model(half).square().mean() / 2).backward()
assert not model[0]._forward_hooks.get(handle.id)
assert retried == [p.grad.to_local().tolist() for p in model.parameters()]
"""
    run_guide("sharding", tmp_path, after=check)
