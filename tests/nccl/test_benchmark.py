import re
import subprocess
import sys

import pytest
from nccl.jobs import install_once, sample

from bench.nccl.collectives.cluster import Hardware
from bench.nccl.collectives.race import Case, Entry, race
from bench.nccl.collectives.traffic import AllReduces, Series, normal_bf16
from bench.nccl.collectives.training_step import WARM_UP, TrainingStep
from testbed import ROOT
from testbed.links import Link
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN, RELEASE


def test_the_benchmark_counts_the_bytes_that_the_plugin_saves(two_hosts, tmp_path):
    if two_hosts().prefixes is None:
        pytest.skip("needs root and network namespaces")
    files = pytest.importorskip("safetensors.numpy")
    pytest.importorskip("torch")
    files.save_file({"w": sample("f32", 10**6, 0).reshape(1000, -1)}, tmp_path / "g.safetensors")
    command = [sys.executable, "-m", "bench.nccl.run", "--link=1gbit+2ms", "--repeats=1"]
    command += ["--steps=2", "--elements=1000000", f"--gradients={tmp_path}/g.safetensors"]
    command += ["--contenders", "gradwire,GRADWIRE_NCCL_COMPRESS=always"]
    output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    plain, coded = (line.split() for line in output.splitlines() if line.startswith("2, "))
    # Each of two ranks sends half of its 2 MB to be summed, and half of the sum. Headers add 5%.
    assert float(plain[-4]) == pytest.approx(2.1, abs=0.1)
    # If a step repeated an earlier one, the history would save much more.
    assert 0.5 < float(coded[-4]) / float(plain[-4]) < 0.75


def test_the_latency_benchmark_starts_new_jobs_for_each_size_and_counts_their_bytes(two_hosts):
    if two_hosts().prefixes is None:
        pytest.skip("needs root and network namespaces")
    command = [sys.executable, "-m", "bench.nccl.latency", "--link=10gbit", "--kib", "512", "1024"]
    command += ["--jobs=1", "--rounds=1", "--verbose"]
    command += ["--contenders", "gradwire,GRADWIRE_NCCL_COMPRESS=always"]
    output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    # Normal bf16 values have an entropy of about 10.5 of their 16 bits.
    shares = re.findall(r"(?m)^10 Gbit/s .* (\d+)% \(", output)
    assert list(map(int, shares)) == pytest.approx([68, 68], abs=4)
    assert output.count("is in use") == 2 * 2  # Each host of each job announces it.


@pytest.mark.parametrize("operation", ["all_reduce", "all_gather", "broadcast", "send"])
def test_a_race_fails_if_the_first_operation_of_one_contender_differs(two_hosts, operation):
    if two_hosts().prefixes is None:
        pytest.skip("needs root and network namespaces")
    install_once(RELEASE)
    values = normal_bf16(4096, [0])
    summed = operation == "all_reduce"
    traffic = AllReduces([values] * 2, "bf16", 1024) if summed else Series(operation, 1024, 4, True)
    changes = iter([0, 0, 0, 64])

    class Changing:
        outputs, run = traffic.outputs, traffic.run

        def inputs(self, _ranks):
            own = values.copy()
            own[0] += next(changes)
            yield [{"input" if summed else "data": each} for each in (own, values)]

    entries = [Entry(Contender.parse(name, PLUGIN), Hardware()) for name in ("socket", "gradwire")]
    slow, fast = (Case(Link(n, 0), Changing(), 1, 0, back_to_back=True) for n in (100, 1000))
    with pytest.raises(RuntimeError, match="at 1 Gbit/s, the results of gradwire differ"):
        race(entries, [slow, fast])


@pytest.mark.exhaustive
def test_the_map_repeats_only_the_data_that_it_calls_repeated(two_hosts, tmp_path):
    if two_hosts().prefixes is None:
        pytest.skip("needs root and network namespaces")
    pytest.importorskip("matplotlib")
    command = [sys.executable, "-m", "bench.nccl.map", "--kib=1024", "--round-trips=0"]
    command += ["--rounds=2", f"--output={tmp_path}/map.md"]
    command += ["--contenders", "gradwire,GRADWIRE_NCCL_COMPRESS=always"]
    subprocess.run(command, cwd=ROOT, check=True)
    rows = [line.split("|") for line in (tmp_path / "map.md").read_text().splitlines()]
    shares = [(row[2].strip(), float(row[-2].strip(" %"))) for row in rows if " 1024 " in row]
    assert [data for data, _ in shares] == ["new", "repeated"] * 3
    assert all((share > 60) == (data == "new") for data, share in shares)
    assert (tmp_path / "map.png").stat().st_size > 0


@pytest.mark.realtime
def test_an_emulated_node_gains_from_changed_weights_but_never_outruns_its_link(
    two_hosts, tmp_path, monkeypatch
):
    if two_hosts().prefixes is None:
        pytest.skip("needs root and network namespaces")
    install_once(RELEASE)
    sample("bf16", 2**23, 0).tofile(tmp_path / "gradients")
    monkeypatch.setattr("bench.nccl.inputs.prepare", lambda *_: [tmp_path / "gradients"] * 2)
    names = ["socket", "gradwire,GRADWIRE_NCCL_COMPRESS=always"]
    entries = [Entry(Contender.parse(n, PLUGIN), Hardware(8, factor=10)) for n in names]
    case = Case(Link(10_000, 0.1), TrainingStep("fsdp", 4 << 20), 2, WARM_UP)
    ((plain, coded),) = race(entries, [case])
    for step in plain:
        # Two layers are gathered twice and reduced once, and half of each crosses the link.
        assert step.sent_bytes == pytest.approx(12 << 20, rel=0.1)
        assert step.seconds > 0.8 * step.sent_bytes / 1.25e9  # Bursts pass the bucket at once.
    # Gradients are a third of the bytes and shrink to two thirds. They must not become references.
    assert all(0.21 < step.sent_bytes / (12 << 20) < 0.35 for step in coded)
