"""DataParallel of gradwire/libtorch.h: its C++ tests, and a comparison with `attach`."""

import re
from functools import partial

import gradwire.torch
import libtorch_program
import numpy as np
import pytest
import torch
from compatibility import releases, training
from libtorch_program import run_tests
from ranks import run_ranks, successes

pytestmark = [pytest.mark.slow, pytest.mark.mpi, libtorch_program.needs_mpi]

RUNS = [
    *((spec, kind) for spec in ("dgc", "topk", "powersgd") for kind in ("sgd", "adamw")),
    ("dgc(warmup=0)", "sgd"),
    ("dgc(warmup=0)", "dampened"),
    ("dgc(warmup=0)", "adamw"),
    ("dgc(warmup=0,nesterov=true)", "nesterov"),
    ("topk", "nesterov"),
]


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return [libtorch_program.build(tmp_path_factory.mktemp("libtorch") / "tests")]


@pytest.mark.parametrize("nodes", ["01", "0011", "010"])
@pytest.mark.exhaustive(except_for=["01", "010"])
def test_the_cxx_tests_pass(program, nodes):
    assert run_tests(program, nodes).count("[  PASSED  ]") == len(nodes)


def test_without_threads_it_warns_and_gives_the_same_bits(program):
    output = run_tests(program, "00", "*WithoutThreads:*/hhuff", TEST_THREAD_LEVEL="single")
    assert output.count("[  PASSED  ] 2 tests") == 2


def test_python_opens_tensors_of_any_type_and_both_names_of_a_tied_weight(program, tmp_path):
    run_tests(program, "0", "*AnyLayoutAndType", TEST_TYPES_CHECKPOINT=str(tmp_path))
    loaded = gradwire.load(tmp_path, framework="torch")
    assert loaded.pop("head.tied") is loaded["tied"]
    assert loaded.pop("tied").equal(2 * torch.arange(24.0).view(1, 2, 3, 4))
    assert loaded.pop("expanded").tolist() == [2] * 5
    assert loaded.pop("empty").shape == (0, 2)
    for name in ("sparse", "complex128"):  # An archive has only the bytes of these.
        assert loaded.pop(name).dtype == loaded.pop(f"{name}.gradwire:form").dtype == torch.uint8
    assert len(loaded) == 17
    for name, tensor in loaded.items():
        assert tensor.dtype == getattr(torch, name)
        assert tensor.tolist() == torch.full((2,), 2).to(tensor.dtype).tolist()


def test_a_save_may_fail_or_die_in_any_file_operation(tmp_path):
    source = "tests/libtorch/faulty_saves.cc"
    faulty = libtorch_program.build_without_libtorch(source, tmp_path / "faulty_saves")
    output = libtorch_program.launch([faulty, tmp_path], "01")
    counts = [int(count) for count in re.findall(r"(\d+) operations", output)]
    # Rank 0 opens, flushes and closes four files, and rank 1 one.
    assert len(counts) == 8
    assert min(counts[:4]) > 12
    assert min(counts[4:]) > 3


@training.each_recording(training.LIBTORCH)
def test_a_checkpoint_resumes_with_the_settings_of_its_release(program, release, name, tmp_path):
    releases.unpack(release, tmp_path, "training")
    resume = partial(training.train_libtorch, *program)
    training.check_resumes(resume, tmp_path / "libtorch" / name, training.LIBTORCH[name])


class SeededGradients(torch.nn.ModuleList):
    """Its gradients do not depend on its weights.

    Otherwise a difference in rounding could change which elements a method selects, and grow.
    """

    def forward(self):
        return sum((weight * torch.randn_like(weight)).sum() / 100 for weight in self.parameters())


def train(rank, spec, kind, *, is_adapted=True):
    """Take the steps of the test WritesTheWeightsOfLossyRuns."""
    torch.manual_seed(0)
    layers = SeededGradients([torch.nn.Linear(96, 200), torch.nn.Linear(200, 64)])
    model = torch.nn.parallel.DistributedDataParallel(layers)
    first = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
    if kind == "adamw":
        optimizer = torch.optim.AdamW(model.parameters(), 0.003, betas=(0.9, 0.8))
    else:
        options = {"dampening": 0.5 * (kind == "dampened"), "nesterov": kind == "nesterov"}
        optimizer = torch.optim.SGD(model.parameters(), 0.1, 0.9, weight_decay=0.01, **options)
    if not is_adapted:
        spec = spec.replace(")", ",delay=ignore)") if "(" in spec else f"{spec}(delay=ignore)"
    state = gradwire.torch.attach(model, spec, optimizer=optimizer)
    for step in range(20):
        torch.manual_seed(1 + 100 * step + rank)
        optimizer.zero_grad()
        model().backward()
        optimizer.step()
    state.close()
    return first.numpy(), torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()


def train_all(rank, world):
    return [(*train(rank, *run), train(rank, *run, is_adapted=False)[1]) for run in RUNS]


def test_lossy_methods_take_the_steps_of_attach(program, tmp_path):
    (tmp_path / "runs.txt").write_text("".join(f"{spec} {kind}\n" for spec, kind in RUNS))
    run_tests(program, "00", "*WritesTheWeights*", TEST_FOLDER=str(tmp_path))
    results = successes(run_ranks(train_all, 2))[0]
    for number, (first, expected, uncompensated) in enumerate(results):
        found = np.fromfile(tmp_path / str(number), np.float32)
        update = np.linalg.norm(expected - first)
        # Twenty steps round each weight by up to 2^-24 of its size, a few times each, and the
        # weights are up to about ten times as large as their update.
        assert np.linalg.norm(found - expected) < 1e-4 * update, RUNS[number]
        assert np.linalg.norm(uncompensated - expected) > 1e-2 * update, RUNS[number]


def resume(program, folder, spec, ranks, steps, **variables):
    """Return the weights and the test loss at the end of a range of steps."""
    variables |= {"TEST_FIRST_STEP": str(steps.start), "TEST_END_STEP": str(steps.stop)}
    variables |= {"TEST_CHECKPOINT": str(folder), "TEST_SPEC": spec}
    run_tests(program, "012"[:ranks], "Resumed.*", **variables)
    weights = np.fromfile(folder.with_suffix(".weights"), np.float32)
    return weights, float(folder.with_suffix(".loss").read_text())


@pytest.mark.parametrize("spec", ["hhuff", "dgc(warmup=20)"])
def test_a_job_resumes_on_3_ranks_and_back_after_it_was_killed_while_saving(
    program, spec, tmp_path
):
    first, first_loss = resume(program, tmp_path / "first", spec, 2, range(0))
    expected, expected_loss = resume(program, tmp_path / "whole", spec, 2, range(120))
    folder = tmp_path / "resumed"
    resume(program, folder, spec, 2, range(40))
    # The model has 32 KiB, and a rank's residuals as many.
    with pytest.raises(AssertionError, match="signal 9"):
        resume(program, folder, spec, 3, range(40, 70), TEST_FILE_LIMIT="5000")
    resume(program, folder, spec, 3, range(40, 80))
    found, loss = resume(program, folder, spec, 2, range(80, 120))
    if spec == "hhuff":  # Only the order of the sums differs.
        assert np.linalg.norm(found - expected) < 1e-4 * np.linalg.norm(expected - first)
    assert first_loss - loss > 0.95 * (first_loss - expected_loss) > first_loss / 2
