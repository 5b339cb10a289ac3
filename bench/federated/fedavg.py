"""FedAvg on non-IID Fashion-MNIST, by Flower with and without gradwire: accuracy and bytes."""

from __future__ import annotations

import argparse
import logging
import math
import random
from typing import Any, NamedTuple

import numpy as np
import torch
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from gradwire.integrations.flower import GradwireStrategy, gradwire_mod

from bench.common.tables import markdown_table
from bench.systems.perceptron import accuracy, data, perceptron
from testbed.local_grid import LocalGrid

SPECS = [
    "lossless",
    "qsgd",
    "topk(keep=0.02,values=int8,feedback=true,decay=1,dense_vectors=true)",
]
CONCENTRATION = 0.5
LOCAL_STEPS, BATCH, LEARNING_RATE = 25, 64, 0.1


class Run(NamedTuple):
    accuracy: float
    uploaded: float  #: mean bytes per message
    downloaded: float
    weights: list[bytes]


def partition(seed: int, clients: int) -> list[Any]:
    """Divide each class among the clients in proportions drawn from a Dirichlet distribution."""
    rng, labels = np.random.default_rng(seed), data("train")[1].numpy()
    owners = np.empty_like(labels)
    for label in range(10):
        shares = rng.dirichlet([CONCENTRATION] * clients)
        owners[labels == label] = rng.choice(clients, (labels == label).sum(), p=shares)
    return [np.flatnonzero(owners == client) for client in range(clients)]


def run(spec: str | None, seed: int, rounds: int, fraction: float, clients: int) -> Run:
    model, shards = perceptron(128, seed=seed), partition(seed, clients)
    images, labels = data("train")
    rng = np.random.default_rng(seed)
    random.seed(seed)  # FedAvg samples the clients with it

    def train(message: Any, context: Any) -> Any:
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        shard = shards[context.node_config["partition-id"]]
        progress = (message.content["config"]["server-round"] - 1) / rounds
        rate = LEARNING_RATE * (1 + math.cos(math.pi * progress)) / 2
        optimizer = torch.optim.SGD(model.parameters(), lr=rate)
        for batch in torch.from_numpy(rng.choice(shard, (LOCAL_STEPS, BATCH))):
            optimizer.zero_grad()
            logits = model(images.index_select(0, batch))
            torch.nn.functional.cross_entropy(logits, labels[batch]).backward()
            optimizer.step()
        metrics = MetricRecord({"num-examples": len(shard)})
        content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
        return Message(content, reply_to=message)

    app = ClientApp(mods=[gradwire_mod] if spec else [])
    app.train()(train)
    strategy = FedAvg(fraction_train=fraction, fraction_evaluate=0.0)
    if spec:
        strategy = GradwireStrategy(strategy, spec)
    grid = LocalGrid(app, clients)
    arrays = strategy.start(grid, ArrayRecord(model.state_dict()), rounds).arrays
    model.load_state_dict(arrays.to_torch_state_dict())
    sizes = float(np.mean(grid.uploads)), float(np.mean(grid.downloads))
    return Run(accuracy(model), *sizes, [array.data for array in arrays.values()])


def row(name: str, runs: list[Run], plain: list[Run]) -> list[str]:
    (score, up, down), (plain_score, plain_up, plain_down) = (
        np.mean([result[:3] for result in results], axis=0) for results in (runs, plain)
    )
    return [
        name,
        " / ".join(f"{result.accuracy:.2f}" for result in runs),
        f"{score - plain_score:+.2f}",
        f"{up:,.0f} ({plain_up / up:.3g}x)",
        f"{down:,.0f} ({plain_down / down:.3g}x)",
        "yes" if [r.weights for r in runs] == [r.weights for r in plain] else "no",
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("specs", nargs="*", default=SPECS)
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--clients", type=int, default=10)
    parser.add_argument("--fraction", type=float, default=1.0, help="of the clients, per round")
    args = parser.parse_args()
    torch.set_num_threads(1)
    logging.getLogger("flwr").setLevel(logging.ERROR)
    results = {
        spec: [
            run(spec, seed, args.rounds, args.fraction, args.clients) for seed in range(args.seeds)
        ]
        for spec in [None, *args.specs]
    }
    heading = ["Spec", "Accuracy by seed, %", "Mean change", "Upload", "Download", "Bit-identical"]
    rows = [row(f"`{s}`" if s else "Plain Flower", r, results[None]) for s, r in results.items()]
    print(markdown_table(heading, rows))


if __name__ == "__main__":
    main()
