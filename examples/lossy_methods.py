"""Train a small CNN with several lossy methods, and print accuracy against bytes.

From the repository root, with Debian's dataset-fashion-mnist installed:

    torchrun --nproc-per-node 2 -m examples.lossy_methods

One short run per method is no ranking; docs/benchmarks/accuracy.md has the comparison.
"""

import gradwire.torch
import torch
import torch.distributed as dist

from testbed.tasks import FashionCnn

SPECS = ["lossless", "qsgd", "powersgd", "topk", "dgc"]
TASK = FashionCnn()


def train(spec: str, steps: int = 300) -> tuple[float, int]:
    """Return the test accuracy and the bytes that this rank sent in the last step."""
    model = torch.nn.parallel.DistributedDataParallel(TASK.model(seed=0))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    state = gradwire.torch.attach(model, spec, optimizer=optimizer)
    batches = TASK.batches(seed=0, ranks=dist.get_world_size())
    for _ in range(steps):
        before = state.stats()
        optimizer.zero_grad()
        TASK.loss(model, next(batches)[dist.get_rank()]).backward()
        optimizer.step()
    after = state.stats()
    sent = after.sent_bytes + after.plain_bytes - before.sent_bytes - before.plain_bytes
    return TASK.score(model.module, "test"), sent


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for name in SPECS:
        accuracy, step_bytes = train(name)
        if dist.get_rank() == 0:
            print(f"{name:18} accuracy {accuracy:5.1f}% {step_bytes:12,} bytes in the last step")
    dist.barrier()
    dist.destroy_process_group()
