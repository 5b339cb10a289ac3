"""The training benchmark's sample, case selection, emulated hosts and report."""

import importlib
import json
import subprocess
import sys
from pathlib import Path

import pytest

from testbed import launch, links

ROOT = Path(__file__).resolve().parents[2]


def load(name):
    return importlib.import_module(f"bench.training.{name}")


def test_a_sample_keeps_the_order_and_the_share_of_every_shape(tmp_path):
    torch, files = pytest.importorskip("torch"), pytest.importorskip("safetensors.torch")
    tensors = {"embedding": torch.arange(1000.0).repeat(7, 1).T.contiguous()}
    for layer in range(8):
        tensors |= {f"{layer}.weight": torch.ones(5, 3, 3), f"{layer}.bias": torch.ones(5)}
    path = tmp_path / "model.safetensors"
    files.save_file(tensors, path, {"order": json.dumps(list(tensors))})

    sample = load("replay").load_sample(path, sum(map(torch.numel, tensors.values())) // 4)
    assert [t.shape for t in sample] == [(250, 7), (5, 3, 3), (5,), (5, 3, 3), (5,)]
    assert sample[0][:, 0].tolist() == list(range(2, 1000, 4))
    whole = load("replay").load_sample(path, None)
    assert [t.tolist() for t in whole] == [t.tolist() for t in tensors.values()]


def test_simulated_compute_alternates_with_gradients_from_the_last_layer_on(monkeypatch):
    torch, events = pytest.importorskip("torch"), []
    pytest.importorskip("safetensors")
    replay, gradients = load("replay"), [torch.ones(1), torch.arange(2.0)]
    monkeypatch.setattr(replay, "_compute", lambda seconds: events.append(round(seconds * 1e3)))
    model = replay.Replay(gradients, compute_ms=90)
    for name, weight in zip(["first", "last"], model.parameters(), strict=True):
        weight.register_post_accumulate_grad_hook(lambda _, name=name: events.append(name))
    model(gradients).backward()
    assert events == [10, 20, 40, "last", 20, "first"]
    assert [weight.grad.tolist() for weight in model.parameters()] == [[1], [0, 1]]


def selected(arguments):
    run = load("run")
    return run.selected_cases(run.make_parser().parse_args(arguments.split()))


def test_flags_narrow_a_suite_to_one_row():
    cases = selected(
        "--suites nodes --layouts 3x2 --links 1gbit+20ms+0.1% --dtypes bf16 --trainers optimizer "
        "--compute 50 --specs local:lossless fp16_hook"
    )
    case = load("suites").Case("optimizer", "1gbit+20ms+0.1%", 6, "gpt2", "bf16", 1, 2, 50)
    assert cases == {case: ["local:lossless"]}
    assert selected("--suites cpu --ranks 3") == selected("--suites cpu --layouts 3x1")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--layouts 1x4", "at least 2 hosts"),
        ("--layouts 2x0", "at least 2 hosts"),
        ("--suites backend --compute 10", "cannot simulate"),
        ("--suites fsdp2 --specs fp16_hook", "needs the trainer ddp"),
    ],
)
def test_an_impossible_selection_is_rejected(arguments, message):
    with pytest.raises(ValueError, match=message):
        selected(arguments)


def test_suites_that_share_a_case_measure_each_spec_once():
    suites = load("suites")
    cases = suites.select([*suites.SUITES["lossless"], *suites.SUITES["auto"]])
    shared = suites.Case("ddp", "1gbit", 2, "gpt2", "bf16", 1)
    assert cases[shared] == ["lossless", "auto", "fp16_hook"]


@pytest.mark.parametrize("text", ["fast", "0mbit", "1gbit+40", "1gbit ", "1gbit+100%", "2.5mbit"])
def test_a_malformed_link_is_rejected(text):
    with pytest.raises(ValueError, match="expected a form such as"):
        links.Link.parse(text)


def test_gigabits_may_have_a_fraction():
    link = links.Link
    assert link.parse("2.5gbit+4ms") == link(2500, 4)


def make_row(link, step_ms):
    case = {"kind": "ddp", "link": link, "ranks": 2, "model": "gpt2", "dtype": "bf16"}
    return case | {
        "micro_batches": 1,
        "spec": "lossless",
        "elements": 10**6,
        "plain": {"step_ms": 100, "cpu_ms": 10, "wire_bytes": 10_000_000},
        "measured": {"step_ms": step_ms, "cpu_ms": 15, "wire_bytes": 2_500_000},
        "equal": True,
        "level": 0,
        "source": "a test",
    }


def test_a_new_run_replaces_only_its_own_rows_in_the_report(tmp_path):
    report, path = load("report"), tmp_path / "training.json"
    report.merge(path, [make_row("1gbit", 80), make_row("100mbit+40ms", 50)])
    rows = report.merge(path, [make_row("1000mbit", 200)])
    assert [report.speed_up(row) for row in rows] == [2.0, 0.5]
    cells = "| 100 | 200 | 0.50 | 4.00 | 0.250 | 2.50 (10.00) | 0.10 (0.80) | 15 (1.50x) |"
    assert cells in report.markdown(rows)
    load("speed_chart").draw(rows, tmp_path / "chart.png")
    assert (tmp_path / "chart.png").read_bytes().startswith(b"\x89PNG")


def test_layout_compute_and_loss_have_rows_of_their_own(tmp_path):
    report, row = load("report"), make_row("1gbit", 50) | {"ranks": 4}
    variants = [{}, {"per_host": 2}, {"compute_ms": 30}, {"link": "1gbit+0.05%"}]
    rows = report.merge(tmp_path / "training.json", [row | variant for variant in variants])
    assert len(rows) == len(variants)
    text = report.markdown(rows)
    assert "| 1 Gbit/s, 0.05% loss | 4 x 1 |" in text
    assert "| 1 Gbit/s | 2 x 2 |" in text.split("several ranks per host")[1]
    assert "| bf16 | 30 |" in text.split("simulated compute")[1]
    load("speed_chart").draw_nodes(rows, tmp_path / "chart.png")
    assert (tmp_path / "chart.png").read_bytes().startswith(b"\x89PNG")


def test_the_summary_chart_needs_its_suite(tmp_path):
    row, path = make_row("1gbit", 50) | {"ranks": 8, "per_host": 4}, tmp_path / "summary.png"
    row["dtype"] = load("suites").REAL_AUTOCAST
    for compute_ms in (0, load("suites").SUMMARY_COMPUTE_MS):
        load("speed_chart").draw_summary([row | {"compute_ms": compute_ms}], path)
        assert path.exists() == bool(compute_ms)


def skip_unless_emulated(link):
    try:
        with links.network(links.Link.parse(link), 2):
            pass
    except (OSError, RuntimeError) as error:
        pytest.skip(f"needs root and network namespaces: {error}")


# Host 1 sends a megabyte to host 0. Each prints what it finds.
PROBE = """
import json, pathlib, socket, sys, time
if socket.gethostname() == "host0":
    server = socket.create_server((sys.argv[1], 5000))
    server.settimeout(60)
    peer, _ = server.accept()
    assert len(peer.makefile("rb").read(10**6)) == 10**6
    peer.sendall(b".")
else:
    for _ in range(600):
        peer = socket.socket()
        if peer.connect_ex((sys.argv[1], 5000)) == 0:
            break
        time.sleep(0.1)
    peer.sendall(bytes(10**6))
    assert peer.recv(1)
snmp = pathlib.Path("/proc/net/snmp").read_text().splitlines()
tcp = dict(zip(*(line.split() for line in snmp if line.startswith("Tcp:"))))
congestion = peer.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).strip(bytes(1))
buffers = pathlib.Path("/proc/sys/net/ipv4/tcp_rmem").read_text().split()
found = [socket.gethostname(), congestion.decode(), int(buffers[-1]), int(tcp["RetransSegs"])]
sys.stdout.write(json.dumps(found) + "\\n")
"""


@pytest.mark.slow
@pytest.mark.parametrize("link", ["1gbit", "1gbit+2ms", "1gbit+3%"])
def test_hosts_have_their_own_names_and_stock_tcp(link, tmp_path):
    skip_unless_emulated(link)
    buffers = Path("/proc/sys/net/ipv4/tcp_rmem")
    before, command = buffers.read_text(), [sys.executable, "-c", PROBE, links.address(0)]
    with (tmp_path / "output").open("a") as output:
        launch.run_ranks(link, [command] * 2, output)
    receiver, sender = sorted(map(json.loads, (tmp_path / "output").read_text().splitlines()))
    assert receiver[:3] == ["host0", "cubic", 6 * 2**20]
    assert sender[:3] == ["host1", "cubic", 6 * 2**20]
    assert buffers.read_text() == before
    if "%" in link:  # all 691 segments arrive with a probability of 0.97**691, or 1e-9
        assert sender[3] > 0


@pytest.mark.slow
@pytest.mark.exhaustive
def test_only_bytes_between_hosts_are_counted(tmp_path):
    torch, files = pytest.importorskip("torch"), pytest.importorskip("safetensors.torch")
    skip_unless_emulated("1gbit")
    values = torch.randn(500, 400, generator=torch.Generator().manual_seed(0)).bfloat16()
    (tmp_path / "weights").mkdir()
    for name in ("gpt2-bf16", "gpt2-f32", "weights/gpt2"):
        files.save_file({"w": values}, tmp_path / f"{name}.safetensors", {"order": '["w"]'})
    command = [sys.executable, "-m", "bench.training.run", "--suites=nodes", "--layouts=2x2"]
    command += ["--links=1gbit", "--dtypes=bf16", "--trainers=ddp", "--steps=2"]
    command += [f"--captures={tmp_path}", f"--output={tmp_path}"]
    command += ["--specs", "unknown", "lossless", "subgroup:lossless"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "unknown failed" in done.stderr

    lossless, by_host = json.loads((tmp_path / "training.json").read_text())
    assert lossless["equal"]
    assert not by_host["equal"]
    # A ring of 4 sends 1.5 gradients over each edge. Counting the edge inside a host would double
    # that; headers and acknowledgements add less than a tenth.
    assert 1.5 <= lossless["plain"]["wire_bytes"] / values.nbytes < 1.65
    assert by_host["measured"]["wire_bytes"] < values.nbytes
