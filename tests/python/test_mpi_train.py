"""examples/mpi_train, built outside the checkout against an installed copy, and `make papers`."""

import gzip
import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

import gradwire
import numpy as np
import pytest
from cli_testing import TOOL

ROOT = Path(__file__).resolve().parents[2]
BUILD = Path(os.environ.get("GRADWIRE_BUILD_DIR", ROOT / "build/release"))
IMAGES = Path("/usr/share/datasets/fashion-mnist")
OPEN_MPI = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl": "self,vader",
    "OMPI_MCA_btl_vader_single_copy_mechanism": "none",
}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.mpi,
    pytest.mark.skipif(not any(BUILD.glob("libgradwire_mpi.*")), reason="needs a build with MPI"),
    pytest.mark.skipif(not any(IMAGES.glob("*.gz")), reason="needs the data set Fashion-MNIST"),
]


class Row(NamedTuple):
    accuracy: float
    bytes_per_step: float
    fewer: float
    fewer_at_end: float
    weights_hash: str


def run(*command, succeeds=True):
    words = list(map(str, command))
    done = subprocess.run(
        words, env=os.environ | OPEN_MPI, capture_output=True, text=True, check=False, timeout=900
    )
    assert (done.returncode == 0) == succeeds, f"{words}\n{done.stdout}\n{done.stderr}"
    return done


def rows_of(done):
    rows = {}
    for *numbers, weights_hash, spec in map(str.split, done.stdout.splitlines()[1:]):
        rows[spec] = Row(*(float(number.rstrip("%x")) for number in numbers), weights_hash)
    return rows


@pytest.fixture(scope="module")
def prefix(tmp_path_factory):
    prefix = tmp_path_factory.mktemp("mpi_train") / "prefix"
    run("cmake", "--install", BUILD, "--component", "library", "--prefix", prefix)
    return prefix


@pytest.fixture(scope="module")
def program(prefix):
    folder = prefix.parent
    source = shutil.copytree(ROOT / "examples", folder / "source")
    run("cmake", "-S", source, "-B", folder / "build", f"-DCMAKE_PREFIX_PATH={folder}/prefix")
    run("cmake", "--build", folder / "build", "--target", "mpi_train")
    return folder / "build/mpi_train"


@pytest.fixture(scope="module")
def few_images(tmp_path_factory):
    """Reading and classifying all images would take most of a short run's time."""
    folder = tmp_path_factory.mktemp("images")
    for path in IMAGES.glob("*.gz"):
        with gzip.open(path) as file:
            data = file.read(16 + 256 * 28 * 28 if "images" in path.name else 8 + 256)
        (folder / path.name).write_bytes(gzip.compress(data))
    return folder


@pytest.fixture(scope="module")
def train(program, few_images):
    def train(*arguments, ranks=2, succeeds=True, nodes=None):
        """nodes: the node of a rank, as an arithmetic expression of the shell in `rank`."""
        label = f'rank=$OMPI_COMM_WORLD_RANK; GRADWIRE_NODE=$(({nodes})) exec "$0" "$@"'
        prefix = ["sh", "-c", label] if nodes else []
        command = ["mpirun", "-n", ranks, *prefix, program, "--data", few_images]
        return run(*command, *arguments, succeeds=succeeds)

    return train


@pytest.fixture(scope="module")
def trained(program):
    """The warm-ups and the training of LGC's autoencoder take 300 of these steps."""
    specs = ["lossless", "gennorm", "dgc", "lgc", "topk"]
    done = run("mpirun", "-n", 2, program, "--steps", 450, "--nan-at", 50, *specs)
    assert re.findall(r"skipped step (\d+)", done.stderr) == ["50"] * 6
    assert "warning" not in done.stderr
    return rows_of(done)


def test_lossless_training_gives_the_dense_weights_with_fewer_bytes(trained):
    dense, lossless = trained["dense"], trained["lossless"]
    assert dense.accuracy > 81
    assert dense.bytes_per_step == round(4 * 109_386 * 449 / 450)
    assert lossless.weights_hash == dense.weights_hash
    assert 1.5 < lossless.fewer < 2.5


@pytest.mark.parametrize(
    ("spec", "fewer", "fewer_at_end"),
    [("gennorm", 10, 10), ("dgc", 50, 270), ("lgc", 50, 270), ("topk", 50, 50)],
)
def test_a_lossy_method_keeps_the_accuracy_with_far_fewer_bytes(trained, spec, fewer, fewer_at_end):
    row = trained[spec]
    # An accuracy on 10,000 images has a standard error of 0.4 points.
    assert row.accuracy > trained["dense"].accuracy - 0.8
    assert fewer < row.fewer < 2 * fewer
    assert fewer_at_end < row.fewer_at_end < 2 * fewer_at_end


@pytest.mark.exhaustive
def test_make_papers_has_a_stable_setting_of_lgcs_network(program):
    """An unstable setting may diverge late, so this is the whole run."""
    (spec,) = re.findall(r"lgc\(decoder=nonlinear.*\)", (ROOT / "scripts/papers.sh").read_text())
    dense, learned = rows_of(run("mpirun", "-n", 2, program, spec)).values()
    assert learned.accuracy > dense.accuracy - 0.5
    assert learned.fewer_at_end > 250


def test_weight_decay_is_as_strong_as_in_dense_training(train, few_images, tmp_path):
    """Black images give the first layer no gradient, so only the decay moves its weights."""
    black = shutil.copytree(few_images, tmp_path / "black")
    for path in black.glob("*images*"):
        data = gzip.decompress(path.read_bytes())
        path.write_bytes(gzip.compress(data[:16].ljust(len(data), b"\0")))

    def norms(steps, decay):
        folder = tmp_path / str(steps)
        options = ["--steps", steps, "--weight-decay", decay, "--checkpoint", folder]
        train("--data", black, *options, "topk", "dgc", "lgc")
        runs = (gradwire.load(folder / f"run{i}")["bytes"].view(np.float32) for i in range(4))
        return np.array([np.linalg.norm(weights.ravel()[:784]) for weights in runs])

    # The mean rate is 0.015. An optimizer's momentum lags by 9 steps at twice that rate: 6%.
    expected = 300 * 0.015 * 0.005 / (1 - 0.9)
    np.testing.assert_allclose(np.log(norms(1, 0) / norms(300, 0.005)), expected, rtol=0.07)


def test_lgc_switches_to_its_autoencoder_without_further_calls(train):
    specs = ["lgc(warmup=0,learn=4)", "lgc(warmup=0,learn=1000)"]
    _, learned, learning = rows_of(train("--steps", 30, *specs)).values()
    assert learned.weights_hash != learning.weights_hash
    assert learned.bytes_per_step < learning.bytes_per_step


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.exhaustive(except_for=["2"])
def test_a_resumed_run_is_bit_identical(train, ranks, tmp_path):
    specs = ["lossless", "gennorm", "dgc(warmup=8)", "lgc(warmup=8,learn=8)", "topk"]
    arguments = ["--steps", 16, *specs]
    uninterrupted = rows_of(train(*arguments, ranks=ranks))
    arguments += ["--checkpoint", tmp_path]
    for stop in (5, 12):  # The first stop is in the warm-up, while LGC is still learning.
        train(*arguments, "--stop-at", stop, ranks=ranks)
    resumed = train(*arguments, ranks=ranks)
    assert resumed.stderr.count("after step 12") == len(specs) + 1
    rows = rows_of(resumed)
    # The lossless codec plans anew after a restart, which changes its bytes slightly.
    assert rows.pop("lossless").weights_hash == uninterrupted.pop("lossless").weights_hash
    assert rows == uninterrupted


def test_nodes_send_less_and_resume_in_their_new_groups(train, tmp_path):
    arguments = ["--steps", 10, "dgc(warmup=4)", "qsgd", "lgc(warmup=2,learn=4)"]
    by_node = rows_of(train(*arguments, ranks=4, nodes="rank / 2"))
    by_rank = rows_of(train(*arguments, ranks=4))
    assert by_node["qsgd"].bytes_per_step < 0.5 * by_rank["qsgd"].bytes_per_step
    arguments += ["--checkpoint", tmp_path / "first"]
    train(*arguments, "--stop-at", 3, ranks=4, nodes="rank / 2")
    moved = shutil.copytree(tmp_path / "first", tmp_path / "moved")
    assert rows_of(train(*arguments, ranks=4, nodes="rank / 2")) == by_node
    done = train(*arguments, "--checkpoint", moved, ranks=4, nodes="rank % 2")
    assert done.stderr.count("after step 3") == len(by_node)
    assert "warning" not in done.stderr
    # The saved groups would span the nodes, so their uncompressed sums would cross the link.
    assert rows_of(done)["qsgd"].bytes_per_step < 0.5 * by_rank["qsgd"].bytes_per_step


def test_only_bytes_that_leave_a_node_count(train):
    dense, plain = rows_of(train("--steps", 2, "none", ranks=4, nodes="rank / 2")).values()
    # Each node sends the gradient once, and has two ranks. Headers add less than a percent.
    assert dense.bytes_per_step == 4 * 109_386 / 2
    assert 0.99 <= plain.fewer <= 1


def test_a_run_goes_on_under_another_spec_but_not_from_a_damaged_state(train, tmp_path):
    arguments = ["--steps", 4, "--checkpoint", tmp_path]
    train(*arguments, "--stop-at", 1, "dgc")
    done = train(*arguments, "--stop-at", 2, "topk", ranks=3)
    assert "resuming topk after step 1" in done.stderr
    assert "'topk' starts afresh" in done.stderr
    (file,) = tmp_path.glob("run1/*-1.gwav")
    file.write_bytes(file.read_bytes()[:-1])
    assert f"{file} is damaged" in train(*arguments, "topk", succeeds=False).stderr
    for path in tmp_path.glob("run1/*.gwav"):
        path.unlink()
    assert ".gwav is missing" in train(*arguments, "topk", succeeds=False).stderr
    assert "resuming lossless after step 2" in train(*arguments, "--stop-at", 3, "lossless").stderr
    assert "resuming topk after step 3" in train(*arguments, "topk").stderr


def test_a_checkpoint_of_another_format_is_not_taken_for_none(train, tmp_path):
    (tmp_path / "run0-rank0.gw").write_bytes(b"weights")
    done = train("--steps", 1, "--checkpoint", tmp_path, "dgc", succeeds=False)
    assert f"cannot resume from {tmp_path}/run0-rank0.gw" in done.stderr


def test_a_nan_that_a_method_passes_on_does_not_reach_the_weights(train):
    done = train("--steps", 4, "--nan-at", 2, "topk(nan=pass)")
    assert re.findall(r"skipped step (\d+)", done.stderr) == ["2", "2"]


def test_a_nan_in_nested_exchanges_is_never_taken_for_a_transport_error(train):
    """The cause races with the peer's reaction, so the step is repeated many times."""
    done = train("--steps", 2, "--nan-at", 2, *["lgc"] * 60)
    assert done.stderr.count("layer0.weight: element 0 of the gradient is nan") == 60


def test_the_states_warning_is_printed_once(train):
    (warning,) = re.findall(r"warning: (.*)", train("--steps", 3, "sign").stderr)
    assert "majority vote" in warning


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "name at least one spec"),
        (["dgc(kep=0.1)"], "kep"),
        (["dgc", "--steps", "1e3"], "--steps needs a positive integer"),
        (["dgc", "--weight-decay", "-1"], "needs a non-negative number"),
        (["dgc", "--weight-decay", "nan"], "needs a non-negative number"),
        (["dgc", "--steps"], "--steps needs a value"),
        (["dgc", "--data", "no-such-folder"], "dataset-fashion-mnist"),
    ],
)
def test_a_wrong_argument_is_explained_before_any_training(train, arguments, message):
    done = train(*arguments, succeeds=False)
    assert message in done.stderr
    assert "dense" not in done.stdout


def test_truncated_data_is_refused(train, tmp_path):
    file = tmp_path / "train-images-idx3-ubyte.gz"
    file.write_bytes(gzip.compress(bytes(800))[:-10])
    assert f"{file}: unexpected end" in train("dgc", "--data", tmp_path, succeeds=False).stderr


def test_unpacked_data_gives_the_same_run_and_needs_no_zlib(train, program, few_images, tmp_path):
    for path in few_images.iterdir():
        (tmp_path / path.stem).write_bytes(gzip.decompress(path.read_bytes()))
    folder, build = program.parents[1], tmp_path / "build"
    options = [f"-DCMAKE_PREFIX_PATH={folder}/prefix", "-DCMAKE_DISABLE_FIND_PACKAGE_ZLIB=ON"]
    run("cmake", "-S", folder / "source", "-B", build, *options)
    run("cmake", "--build", build, "--target", "mpi_train")
    command = ["mpirun", "-n", 2, build / "mpi_train", "--steps", 2, "dgc", "--data"]
    assert run(*command, tmp_path).stdout == train("--steps", 2, "dgc").stdout
    assert "with gunzip" in run(*command, few_images, succeeds=False).stderr


OVERLAPPED = """
#include <gradwire/averager.h>

int main() {
  int provided = 0, rank = 0;
  MPI_Init_thread(nullptr, nullptr, MPI_THREAD_SERIALIZED, &provided);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  const std::vector<gradwire::mpi::ParameterInfo> infos{{"a", {1000, 1000}}, {"b", {1000, 1000}}};
  gradwire::mpi::GradientAverager averager(MPI_COMM_WORLD, "hhuff", infos);
  std::vector<float> gradient(2'000'000), mean(1'000'000, 1);
  mean.resize(gradient.size(), 2);
  const auto compute_gradient = [&](std::size_t i) {
    std::fill_n(&gradient[averager.offset(i) / sizeof(float)], 1'000'000, i + 2.0F * rank);
  };
  SNIPPET
  MPI_Finalize();
  return gradient != mean || !averager.take_warnings().empty();
}
"""


@pytest.mark.pages
def test_the_guides_overlapped_loop_gives_the_mean(prefix, tmp_path):
    guide = (ROOT / "docs/guide/cpp.md").read_text()
    (snippet,) = re.findall(r"```cpp\n(averager\.begin.*?)```", guide, re.DOTALL)
    (tmp_path / "loop.cc").write_text(OVERLAPPED.replace("SNIPPET", snippet))
    (folder,) = {path.parent for path in prefix.glob("lib*/**/libgradwire_mpi.*")}
    options = ["-std=c++20", "-DOMPI_SKIP_MPICXX", "-pthread", f"-I{prefix}/include"]
    libraries = [f"-L{folder}", f"-Wl,-rpath,{folder}", "-lgradwire_mpi", "-lgradwire", "-lzstd"]
    run("mpicxx", *options, tmp_path / "loop.cc", *libraries, "-o", tmp_path / "loop")
    run("mpirun", "-n", 2, tmp_path / "loop")


def test_the_specs_on_the_papers_pages_run(train):
    text = "".join(page.read_text() for page in (ROOT / "docs/papers").glob("*.md"))
    specs = set(re.findall(r"\b(?:lossless|dgc|lgc|gennorm)\(\w+=[a-z\d_=.,/-]+\)", text))
    assert rows_of(train("--steps", 2, *sorted(specs))).keys() == {"dense", *specs}


@pytest.mark.exhaustive
def test_make_papers_ends_with_a_table_of_its_runs(program, few_images):
    options = ["--steps", 3, "--data", few_images]
    output = run(ROOT / "scripts/papers.sh", TOOL, program, *options).stdout
    *_, training, commands, table = output.strip().split("\n\n")
    assert "make hardware" in commands
    assert "make reproduce PARTS=long" in commands
    figure = re.compile(r"\d+\.\d+[%x]")
    assert figure.findall(table) == figure.findall(training) != []
    rows = [line.split() for line in table.splitlines()[2:]]
    assert {row[0] for row in rows} == {"Codec", "GenNorm", "DGC", "LGC"}
    # LGC with the paper's network is still in its lossless first steps.
    identical = [" ".join(row[:-4]) for row in rows if row[-1] == "identical"]
    assert identical == [
        "Codec D.Huff",
        "Codec H.Huff",
        "Codec our defaults",
        "LGC paper's network",
    ]
