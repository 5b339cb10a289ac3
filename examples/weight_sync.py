"""Publish a model's bf16 weights after each training step, and follow them with a subscriber.

From the repository root: python -m examples.weight_sync
"""

import itertools
import tempfile

import gradwire
import torch

from testbed import models


def main(store: str, versions: int = 10) -> None:
    task = models.Text(seed=0, ranks=1, rank_batch=4)
    optimizer = torch.optim.AdamW(task.model.parameters(), lr=1e-5)
    publisher = gradwire.WeightPublisher(store)
    # These two would live in an inference server.
    subscriber, served = gradwire.WeightSubscriber(store), models.Gpt().bfloat16()

    print("version  sent as  changed      bytes  of dense")
    for version, (batch,) in enumerate(itertools.islice(task.batches(0), versions), start=1):
        optimizer.zero_grad()
        task.loss(batch).backward()
        optimizer.step()
        weights = {name: x.bfloat16() for name, x in task.model.state_dict().items()}
        report = publisher.publish(version, weights)
        print(
            f"{version:7}{report.kind:>9}{report.changed / report.elements:9.1%}"
            f"{report.bytes:11,}{report.bytes / report.dense_bytes:10.1%}"
        )
        subscriber.update(served)
        for name, x in served.state_dict().items():
            if not torch.equal(x.view(torch.int16), weights[name].view(torch.int16)):
                raise SystemExit(f"version {version}: the subscriber's {name} differs")
    print("The subscriber's weights were bit-identical at every version.")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(folder)
