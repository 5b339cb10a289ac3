"""A DDP job that trains, creates further groups, wraps a second model, and trains again."""

import hashlib
import multiprocessing
import os
import resource
import traceback

import gradwire.torch
import torch
import torch._dynamo  # DDP would import it anew in every forked rank.
import torch.distributed as dist


def steps(scenario, rank, uses_gradwire):
    """Yield each step's resulting tensors."""
    front_end = scenario.job if uses_gradwire else None

    def wrapped(group):
        model = torch.nn.parallel.DistributedDataParallel(
            torch.nn.Linear(256, 256), process_group=group
        )
        if front_end == "attach":
            gradwire.torch.attach(model, "lossless")
        return model

    def gradient(model):
        model(torch.randn(8, 256)).square().sum().backward()
        return model.module.weight.grad

    torch.manual_seed(rank)
    if front_end == "backend":
        gradwire.torch.register_backend()
    backend = "gradwire" if front_end == "backend" else "gloo"
    dist.init_process_group(backend, rank=rank, world_size=len(scenario.ranks))
    first = wrapped(None)
    yield []
    yield [gradient(first)]
    groups = [dist.new_group() for _ in range(scenario.groups)]
    sums = [torch.randn(50_000) for _ in groups]
    for group, values in zip(groups, sums, strict=True):
        dist.all_reduce(values, group=group)
    yield sums
    second = wrapped(groups[-1])
    yield []
    yield [gradient(first), gradient(second)]


def serve(scenario, network, uses_gradwire, folder, rank, pipe):
    """Run a step for each request, and answer with an error or the hash of all results so far."""
    with (folder / f"rank{rank}.log").open("w") as log:
        for descriptor in (1, 2):
            os.dup2(log.fileno(), descriptor)
    network.enter(scenario.ranks[rank], folder)
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        os.environ.pop(name, None)
    os.environ.update(scenario.variables, MASTER_ADDR="host0", MASTER_PORT="29500")
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (scenario.open_files, hard_limit))
    torch.set_num_threads(1)
    job, digest = steps(scenario, rank, uses_gradwire), hashlib.sha256()
    try:
        while True:
            pipe.send((None, digest.hexdigest()))
            pipe.recv()
            for tensor in next(job):
                digest.update(tensor.numpy())
    except Exception as error:
        traceback.print_exc()
        pipe.send((f"{type(error).__name__}: {error}", None))


class GlooJob:
    spins = False

    def __init__(self, scenario, network, uses_gradwire, folder, cleanup):
        self.pids, self.pipes, self._digests = [], [], {}
        fork = multiprocessing.get_context("fork")
        for rank in range(len(scenario.ranks)):
            own, other = fork.Pipe()
            arguments = (scenario, network, uses_gradwire, folder, rank, other)
            with other:
                (process := fork.Process(target=serve, args=arguments)).start()
            for end in (own.close, process.close, process.join, process.kill):
                cleanup.callback(end)
            self.pids.append(process.pid)
            self.pipes.append(own)
        for rank in range(len(scenario.ranks)):
            self.read_answer(rank)

    def start(self, step):
        """Return the number of answers that each rank will give."""
        for pipe in self.pipes:
            pipe.send(step)
        return 1

    def read_answer(self, rank):
        try:
            error, self._digests[rank] = self.pipes[rank].recv()
        except EOFError:
            error = "the process has died"
        if error:
            raise RuntimeError(f"rank {rank}: {error}")

    def results(self):
        return self._digests.values()
