"""The programs in the manual and the examples of 0.19.0 run unchanged on today's code.

Those that need a framework are in integrations/.
"""

import filecmp
import os
import re
import shutil
import sys

import pytest
from compatibility import manual as released
from libtorch_program import OPEN_MPI, needs_mpi
from pages import ROOT, flags_of, install, run, run_page

pytestmark = pytest.mark.slow

IMAGES = "/usr/share/datasets/fashion-mnist"
MPIRUN = {"env": os.environ | OPEN_MPI | {"OMP_NUM_THREADS": "1"}, "timeout": 600}
STEP = """
model(torch.randn(32, 256)).square().mean().backward()
optimizer.step()
optimizer.zero_grad()
"""
#: Each of these stands in place of `attach` in the script of the guide to DDP.
ATTACHING = [
    *(f"@guide/lossy#{number}" for number in (0, 1, 7, 8, 9)),
    "@guide/networks#0",
    "@guide/networks#1",
]
#: Each of these follows that script under `powersgd`.
CONTINUING = {
    "statistics": "@guide/ddp#1" + STEP,
    "checkpoint": "@guide/lossy#2\n@guide/lossy#3" + STEP,
    "preemption": """
import multiprocessing
multiprocessing.current_process().daemon = False  # A daemon may start no workers.
dataset = torch.randn(64, 256)
@guide/lossy#5
@guide/lossy#6
assert len(list(batches)) == 2
""",
    "merging": """
rank, world, old_world = dist.get_rank(), 2, 2
torch.save(state.state_dict(), f"hook-{rank}.pt")
dist.barrier()
@guide/lossy#4"""
    + STEP,
}
SCRIPTS = {
    "README": (2, "@README#2"),
    "ddp": (2, "@guide/ddp#0"),
    "backend": (2, "@guide/backend#0\ndist.destroy_process_group()"),
    "rules": (
        2,
        """
import gradwire.torch, torch
model = torch.nn.Sequential(torch.nn.Embedding(256, 64), torch.nn.Linear(64, 256))
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(model)
@guide/ddp#2
model(torch.arange(32)).square().mean().backward()
print(gradwire.torch.stats(model).size_fraction)
torch.distributed.destroy_process_group()
""",
    ),
    "diloco": (2, "@guide/internet#0"),
    "fsdp": (2, "@guide/sharding#0\nbatch = torch.randn(32, 256)\n@guide/troubleshooting#0"),
    "gossip": (2, "@guide/internet#1"),
    "gpu-lossy": (2, "@guide/ddp#3"),
    "pipeline": (4, "@guide/backend#2"),
    "tensor-parallel": (4, "@guide/sharding#2"),
    "sharded-optimizer": (
        2,
        """
@guide/sharding#3
rank, old_world = dist.get_rank(), 2
save = torch.save
torch.save = lambda *arguments: (save(*arguments), dist.barrier())
@guide/sharding#4
""",
    ),
}
WITH_MPI = """
#include <gradwire/averager.h>
#include <gradwire/mpi.h>
#include <gradwire/mpi_allreduce.h>

int main(int argc, char** argv) {
  int provided = 0, rank = 0;
  @guide/cpp#6
  const MPI_Comm comm = MPI_COMM_WORLD;
  MPI_Comm_rank(comm, &rank);
  const std::uint64_t rows = 100, columns = 100, count = rows * columns;
  std::vector<float> gradient(count, 2.0F * rank);
  @guide/mpi#1
  @guide/mpi#3
  for (const auto& each : {fast, small})
    gradwire::mpi::allreduce(MPI_IN_PLACE, gradient.data(), count, MPI_FLOAT, MPI_SUM, comm, each);
  [&](float* gradient) {
    @guide/mpi#2
  }(gradient.data());
  bool is_right = gradient == std::vector<float>(count, 8);

  const std::vector<gradwire::mpi::ParameterInfo> infos{{"a", {50, 100}}, {"b", {50, 100}}};
  gradwire::mpi::GradientAverager averager(comm, "hhuff", infos);
  const auto compute_gradient = [&](std::size_t i) {
    std::fill_n(&gradient[averager.offset(i) / sizeof(float)], count / 2, 6.0F * rank);
  };
  @guide/cpp#14
  is_right &= gradient == std::vector<float>(count, 3);
  MPI_Finalize();
  return is_right ? 0 : 1;
}
"""


@pytest.fixture(scope="module")
def manual(tmp_path_factory):
    return released.unpack(tmp_path_factory.mktemp("manual"))


@pytest.fixture(scope="module")
def prefix(tmp_path_factory):
    return install(tmp_path_factory.mktemp("prefix"))


@pytest.mark.mpi  # An installation includes that library.
@pytest.mark.parametrize(
    "page",
    [
        "README.md",
        *(f"docs/guide/{n}.md" for n in ("files", "tensors", "weight-sync")),
        "docs/reference/api.md",
        "docs/papers/codec.md",
    ],
)
def test_the_blocks_of_a_page_run_in_their_order(manual, page, prefix, tmp_path):
    run_page(manual / page, prefix, tmp_path)


def test_the_blocks_on_gennorm_and_block_masks_run(manual):
    names = {}
    exec(
        released.with_blocks(manual, "@papers/gennorm#0\n@papers/gennorm#1\n@reference/methods#1"),
        names,
    )
    assert names["fit"].beta == pytest.approx(1, abs=0.1)  # It has fitted a Laplace distribution.
    assert isinstance(names["deployed"][0], names["gradwire"].torch.BlockLinear)


def ddp_script(manual, attaching):
    start, end = re.split(r"(?m)^state = .*$", released.block(manual, "guide/ddp#0"))
    return start + attaching + end


@pytest.mark.parametrize("attaching", ATTACHING, ids=lambda code: code.split()[0])
def test_an_attach_line_sends_fewer_bytes(manual, attaching, tmp_path):
    printed = released.run_on_ranks(manual, ddp_script(manual, attaching), 2, tmp_path)
    # While it measures a link, a policy may send everything.
    most = 105 if "#8" in attaching else 95
    assert 0 < sum(float(re.search(r"([\d.]+)%", text)[1]) for text in printed) / 2 < most


@pytest.mark.parametrize("name", CONTINUING)
def test_a_lossy_run_goes_on(manual, name, tmp_path):
    after = CONTINUING[name] + "print(hash(tuple(model.module.weight.flatten().tolist())))"
    printed = released.run_on_ranks(
        manual, ddp_script(manual, "@guide/lossy#1") + after, 2, tmp_path
    )
    assert len({text.split()[-1] for text in printed}) == 1


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_runs(manual, name, tmp_path):
    world, code = SCRIPTS[name]
    assert (
        any(released.run_on_ranks(manual, code, world, tmp_path))
        or name == "gpu-lossy"
        or any(tmp_path.iterdir())
    )


@pytest.mark.mpi
@needs_mpi
def test_the_calls_over_mpi_give_the_means(manual, prefix, tmp_path):
    (tmp_path / "job.cc").write_text(released.with_blocks(manual, WITH_MPI))
    libraries = ["-lgradwire_mpi", *flags_of(prefix)]
    run(
        ["mpicxx", "-std=c++20", "-DOMPI_SKIP_MPICXX", "job.cc", *libraries, "-o", "job"],
        cwd=tmp_path,
    )
    run(["mpirun", "-n", "2", tmp_path / "job"], **MPIRUN)


def build(source, prefix, *options):
    """With relative paths, ccache finds the objects of an earlier run."""
    if shutil.which("ccache"):
        options += ("-DCMAKE_CXX_COMPILER_LAUNCHER=ccache",)
    variables = os.environ | {"VIRTUAL_ENV": sys.prefix, "CCACHE_BASEDIR": str(prefix.parent)}
    folder = source / "build"
    run(
        ["cmake", "-S", source, "-B", folder, f"-DCMAKE_PREFIX_PATH={prefix}", *options],
        env=variables,
    )
    run(["cmake", "--build", folder], env=variables)
    return folder


def skip_if_unchanged(manual, *patterns):
    """Compiling an example takes long, and today's examples have tests of their own."""
    old, new = (
        {p.relative_to(at): p.read_bytes() for pattern in patterns for p in at.glob(pattern)}
        for at in (manual / "examples", ROOT / "examples")
    )
    assert old
    if old == new:
        pytest.skip("the example has not changed since the release")


def accuracies_in(text):
    return [float(number) for number in re.findall(r"(?m)(?:^ *|accuracy )([\d.]+)%", text)]


@pytest.mark.mpi
@needs_mpi
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not os.path.isdir(IMAGES), reason="needs the data set Fashion-MNIST")
def test_the_c_and_cxx_examples_build_and_run(manual, prefix):
    skip_if_unchanged(manual, "CMakeLists.txt", "*.c", "*.cc", "mpi_train/*")
    programs = build(manual / "examples", prefix)
    for name in ("c_round_trip", "cpp_round_trip"):
        assert "every bit came back" in run([programs / name])
    assert "the same bits" in run(["mpirun", "-n", "3", programs / "mpi_average"], **MPIRUN)
    command = [
        "mpirun",
        "-n",
        "2",
        programs / "mpi_train",
        "--steps",
        "100",
        "hhuff",
        "dgc",
        "topk",
    ]
    accuracies = accuracies_in(run(command, **MPIRUN))
    assert len(accuracies) >= 3
    assert min(accuracies) > 30  # Guessing gives 10%.


@pytest.mark.mpi
@needs_mpi
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not os.path.isdir(IMAGES), reason="needs the data set Fashion-MNIST")
def test_the_libtorch_example_learns_and_resumes(manual, prefix, tmp_path):
    skip_if_unchanged(manual, "libtorch/*")
    program = build(manual / "examples/libtorch", prefix, "-DCMAKE_BUILD_TYPE=None") / "train_vgg"
    command = ["mpirun", "-n", "2", program, "dgc(warmup=0)", "--width", "4", "--batch", "16"]
    command += ["--checkpoint", tmp_path, "--nan-at", "20", "--steps"]
    run([*command, "50"], **MPIRUN)
    printed = run([*command, "100"], **MPIRUN)
    assert "resuming after step 50" in printed
    assert accuracies_in(printed)[-1] > 30


@pytest.mark.parametrize(
    ("name", "words"),
    [("python_round_trip", "every bit came back"), ("weight_sync", "bit-identical")],
)
def test_a_python_example_runs(manual, name, words):
    command = [sys.executable, manual / f"examples/{name}.py"]
    assert words in run(command, env=os.environ | {"PYTHONPATH": str(ROOT)})


@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_the_example_of_files_runs(manual, dtype):
    sample = min(ROOT.glob(f"tests/data/*-{dtype}-*.safetensors"))
    sizes = run([sys.executable, manual / "examples/compress_files.py", sample]).split()[-4:]
    assert all(0 < float(size) < 1 for size in sizes)


TRAINING = {
    "demo": """
for spec in (example["PLAIN"], *example["EXACT"], *example["LOSSY"]):
    print(example["train"](spec, dist.get_rank(), 2))
""",
    "diloco": 'print(example["train"]("sparseloco", 60, 1))',
    "fsdp2": 'example["train"](3, Path("checkpoint"))',
    "lossy_methods": 'print([example["train"](spec, 1) for spec in example["SPECS"]])',
}


@pytest.mark.parametrize("name", TRAINING)
def test_an_example_trains(manual, name, tmp_path):
    code = f"""
import runpy
from pathlib import Path
import torch.distributed as dist
example = runpy.run_path({str(manual / "examples" / name)!r} + ".py")
dist.init_process_group("gloo")
{TRAINING[name]}
dist.destroy_process_group()"""
    printed = released.run_on_ranks(manual, code, 2, tmp_path)[0]
    assert re.search(r"\d\.\d", printed)
    assert "nan" not in printed


def test_the_other_examples_are_todays_which_have_tests_of_their_own(manual):
    """Once one of them changes, its released form needs a test here."""
    names = ["demo_nccl.py", "finetune.py", "torchft_replicas.py", "trainer.py"]
    names += [f"flower/{path.name}" for path in (manual / "examples/flower").iterdir()]
    assert (
        filecmp.cmpfiles(manual / "examples", ROOT / "examples", names, shallow=False)[0] == names
    )
