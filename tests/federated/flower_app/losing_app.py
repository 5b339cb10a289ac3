"""The app of test_flower_deployment.py, with which it communicates through files.

Partition 1 hangs in round 2, until the test kills and replaces its node. Partition 0 has lost its
state in that round, like a node that restarts under the same id.
"""

import pickle
import signal
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from gradwire.integrations.flower import GradwireStrategy, gradwire_mod

ROUNDS = 3


def initial_arrays():
    return ArrayRecord([np.random.default_rng(0).normal(size=(100, 200)).astype(np.float32)])


def place(message, context):
    return context.node_config["partition-id"], message.content["config"]["server-round"]


def train(message, context):
    (weights,) = message.content["arrays"].to_numpy_ndarrays()
    weights += np.random.default_rng(place(message, context)).normal(0, 1e-4, weights.shape)
    metrics = MetricRecord({"num-examples": 3 + context.node_config["partition-id"]})
    content = RecordDict({"arrays": ArrayRecord([weights]), "metrics": metrics})
    return Message(content, reply_to=message)


def faults(message, context, call_next):
    if place(message, context) == (0, 2):
        context.state.clear()
    if place(message, context) == (1, 2):
        Path(context.run_config["folder"], f"{context.node_id}.hangs").touch()
        signal.pause()
    return call_next(message, context)


client = ClientApp(mods=[faults, gradwire_mod])
client.train()(train)
server = ServerApp()


class InformedGrid:
    """Omits a node once the test has killed it, which the SuperLink lists for another minute."""

    def __init__(self, grid, folder):
        self.grid, self.folder, self.sizes = grid, folder, []

    def is_alive(self, node):
        return not (self.folder / f"{node}.killed").exists()

    def get_node_ids(self):
        return list(filter(self.is_alive, self.grid.get_node_ids()))

    def push_messages(self, messages):
        if messages:
            self.sizes.append(sorted(m.content["arrays"].count_bytes() for m in messages))
        return self.grid.push_messages(messages)

    def pull_messages(self, ids):
        return self.grid.pull_messages(ids)


@server.main()
def main(grid, context):
    grid = InformedGrid(grid, Path(context.run_config["folder"]))
    strategy = GradwireStrategy(FedAvg(fraction_evaluate=0.0))
    weights = strategy.start(grid, initial_arrays(), ROUNDS).arrays["0"].data
    (grid.folder / "result").write_bytes(pickle.dumps((weights, grid.sizes, strategy.stats())))
