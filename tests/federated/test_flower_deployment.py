"""A real SuperLink and two SuperNodes on loopback."""

import pickle
import re
import time
from pathlib import Path

import pytest
from federated.flower_app import losing_app
from flwr.serverapp.strategy import FedAvg

from examples.flower import run as example
from testbed.local_grid import LocalGrid

pytestmark = pytest.mark.timeout(400)

IN_EVERY_PROCESS = """
import atexit, gc, logging, os
# Flower starts about 20 processes here, whose imports trigger many garbage collections.
gc.set_threshold(10**6)
atexit.register(gc.freeze)
# On a busy machine, the log that `flwr run` streams may lack its last lines.
logging.getLogger("flwr").addHandler(logging.FileHandler(os.environ["FLWR_HOME"] + "/all.log"))
"""


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    home = tmp_path_factory.mktemp("flower")
    (home / "sitecustomize.py").write_text(IN_EVERY_PROCESS)
    with example.Federation(home) as federation:
        federation.environment["PYTHONPATH"] = str(home)
        federation.start_superlink()
        federation.nodes = [federation.start_supernode(partition) for partition in range(2)]
        yield federation
        print(federation.logs())


# This one comes first: the SuperLink lists a killed node for another minute.
def test_the_example_learns_from_lossy_updates(federation):
    assert federation.run(Path(example.__file__).parent, rounds=1).wait() == 0
    log = (federation.home / "all.log").read_text()
    assert "Received 2 results and 0 failures" in log
    before, after = map(float, re.findall(r"'loss': ([\d.]+)", log))
    assert after < before - 1
    sent, original = map(int, re.findall(r"upload_\w+=(\d+)", log))
    assert 0 < 50 * sent < original


def test_training_survives_a_killed_node_with_fedavgs_weights(federation, tmp_path):
    run = federation.run(Path(losing_app.__file__).parent, folder=str(tmp_path))
    while not (marker := next(tmp_path.glob("*.hangs"), None)):
        assert run.poll() is None
        time.sleep(0.1)
    example.kill(federation.nodes[1])
    marker.with_suffix(".killed").touch()
    federation.start_supernode(1)
    assert run.wait() == 0
    weights, sizes, traffic = pickle.loads((tmp_path / "result").read_bytes())

    def plain_client(message, context):
        if losing_app.place(message, context) == (1, 2):
            raise ConnectionError
        return losing_app.train(message, context)

    grid, arrays = LocalGrid(plain_client, 2), losing_app.initial_arrays()
    plain = FedAvg(fraction_evaluate=0.0).start(grid, arrays, losing_app.ROUNDS)
    assert weights == plain.arrays["0"].data
    # A full frame takes about 27 bits per weight, and a delta of these updates about 13.
    kinds = [["full" if size > len(weights) * 20 / 32 else "delta" for size in s] for s in sizes]
    # A further repeat may follow, because Flower saves a client's state after sending its reply.
    assert kinds[:4] == [["full", "full"], ["delta", "delta"], ["full"], ["delta", "full"]]
    assert (traffic.resent, traffic.rejected) == (len(kinds) - losing_app.ROUNDS, 0)
