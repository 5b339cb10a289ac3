"""Random training programs that must do the same with gradwire as with plain PyTorch.

A seed determines a mesh, a model and a sequence of calls, with hooks, exceptions, and ranks that
differ where PyTorch allows it. Each rank runs the program without and with gradwire, and compares
the bits of all that it has seen. A wait that PyTorch does not make ends in a time-out.

    python tests/differential.py --minutes 30
    python tests/differential.py --first 17 --count 1
"""

import argparse
import contextlib
import itertools
import random
import re
import sys
import time
import warnings

import gradwire.torch
import torch
import torch.distributed as dist
from ranks import Failure, run_ranks
from torch import nn
from torch.distributed import fsdp
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

WORLD, WIDTH = 4, 12
TIMEOUT_S = 60
MESHES = [(4,), (2, 2), (2, 2), (4, 1), (1, 4)]
_INVALID = re.compile(r"seed (\d+), with plain PyTorch")


class SimulatedError(Exception):
    """Stands for running out of memory."""


class Model(nn.Module):
    def __init__(self, depth):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(depth))
        self.scale = nn.Parameter(torch.ones(WIDTH))

    def forward(self, x, path, hooks, reentrant=None):
        """path: the layers to call. hooks: on the gradients of their inputs, by position."""
        for position, index in enumerate(path):
            x = x * 1
            if position in hooks and x.requires_grad:
                x.register_hook(hooks[position])
            layer = self.layers[index]
            x = layer(x) if reentrant is None else checkpoint(layer, x, use_reentrant=reentrant)
            x = x.tanh()
        return x * self.scale

    def predict(self, *arguments):
        return Model.forward(self, *arguments)


class Program:
    """``draw`` gives all ranks the same numbers, as long as they ask in the same order."""

    def __init__(self, seed, attaches):
        self.draw, self.rank, self.seen = random.Random(seed), dist.get_rank(), []
        self.data = torch.Generator().manual_seed(WORLD * seed + self.rank)
        self.attaches, self.state = attaches, None
        torch.manual_seed(seed)
        self.depth = self.draw.randint(2, 4)
        self.module = self.model = Model(self.depth)
        if self.maybe(0.2):
            self.module.layers[-1].bias.requires_grad_(False)

    def maybe(self, probability):
        return self.draw.random() < probability

    def each_own(self, index, *choices):
        """A choice of its own for each rank or replica."""
        return [self.draw.choice(choices) for _ in range(WORLD)][index]

    def attach(self, **options):
        spec = self.draw.choice(["lossless", "lossless", "lossless(level=2)", "auto", "none"])
        nodes = self.draw.choice([None, [0, 0, 1, 1], [0, 1, 0, 1], [0, 1, 2, 3]])
        self.close()
        if self.attaches:
            options = {} if spec == "none" else options
            self.state = gradwire.torch.attach(
                self.model, spec, nodes=nodes, connections=3, **options
            )

    def close(self):
        if self.state is not None:
            self.state.close()

    def see(self, what, tensor):
        if tensor is not None:
            tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
            tensor = tensor.detach().contiguous().view(-1).view(torch.uint8).numpy().tobytes()
        self.seen.append((what, tensor))

    def batch(self, requires_grad=True):
        return torch.randn(3, WIDTH, generator=self.data).requires_grad_(requires_grad)

    def reader(self, where):
        """A hook in which some ranks read or scale a gradient, and all may then meet."""
        parameter = self.draw.choice(self.parameters)
        action, meets = self.each_own(self.rank, "read", "scale", None), self.maybe(0.3)

        def hook(*_):
            if action == "read":
                self.see(f"a gradient in {where}", parameter.grad)
            elif action == "scale" and parameter.grad is not None:
                parameter.grad.mul_(0.7)
            if meets and self.may_meet:
                dist.barrier(self.meeting)

        return hook

    def penalty(self):
        parts = (p.to_local() if hasattr(p, "to_local") else p for p in self.parameters)
        return 0.01 * sum(part.square().sum() for part in parts)

    def run(self):
        self.parameters = [p for p in self.module.parameters() if p.requires_grad]
        self.optimizer = torch.optim.SGD(self.parameters, lr=0.1, momentum=0.5, foreach=False)
        self.prepare()
        for step in range(self.draw.randint(2, 4)):
            self.accumulate()
            for parameter in self.parameters:
                self.see(f"a gradient of step {step}", parameter.grad)
            self.optimizer.step()
            self.optimizer.zero_grad(set_to_none=self.maybe(0.5))
            if self.maybe(0.25):
                self.evaluate_alone()
                dist.barrier()
            if self.maybe(0.1):
                self.attach()
        for parameter in self.parameters:
            self.see("a final weight", parameter)
        dist.barrier()
        self.close()
        return self.seen


class Sharded(Program):
    def __init__(self, seed, attaches, meshes):
        super().__init__(seed, attaches)
        mesh = meshes[self.draw.choice(MESHES)]
        self.replica = mesh.get_local_rank(0) if mesh.ndim == 2 else 0
        self.meeting, self.may_meet = mesh.get_group(mesh.ndim - 1), True
        dtype = self.draw.choice([None, None, torch.bfloat16, torch.float16])
        policy = fsdp.MixedPrecisionPolicy(dtype, self.draw.choice([None, torch.float32]))
        self.units = [layer for layer in self.model.layers if self.maybe(0.85)] + [self.model]
        for unit in self.units:
            keeps = self.maybe(0.5)
            fsdp.fully_shard(unit, mesh=mesh, mp_policy=policy, reshard_after_forward=not keeps)
        fsdp.register_fsdp_forward_method(self.model, "predict")

    def prepare(self):
        self.attach(gather=self.draw.choice(["whole", "delta"]))
        for unit, following in itertools.pairwise(self.units[:-1]):
            if self.maybe(0.2):
                unit.set_modules_to_forward_prefetch([following])
        if self.maybe(0.2):
            for unit in self.units:
                unit.set_force_sum_reduction_for_comms(True)
                unit.set_gradient_divide_factor(3.0)
        if self.maybe(0.2):
            self.draw.choice(self.model.layers).register_full_backward_pre_hook(
                self.reader("a module's hook")
            )
        if self.maybe(0.15):
            self.draw.choice(self.parameters).register_post_accumulate_grad_hook(
                self.reader("a parameter's hook")
            )

    def accumulate(self):
        """Replicas may skip micro-batches that they would not all-reduce."""
        setter = self.draw.choice(["set_requires_all_reduce", "set_requires_gradient_sync", None])
        for remaining in reversed(range(self.draw.randint(1, 3))):
            is_local = bool(setter and remaining)
            skips = self.each_own(self.replica, False, is_local)
            backward, recover = self.draw_pass(), self.draw_recovery()
            self.model.set_requires_gradient_sync(True)
            if setter:
                getattr(self.model, setter)(not is_local)
            if not skips:
                recover()
                backward()

    def draw_pass(self, fails=False):
        path = list(range(self.depth))
        reentrant = self.draw.choice([None, None, None, False, True])
        if reentrant is None and self.maybe(0.15):
            path.append(self.draw.choice(path))
        hooks = {k: self.reader("a tensor's hook") for k in range(len(path)) if self.maybe(0.3)}
        if fails:
            hooks[self.draw.randrange(len(path))] = _fail
        entry = self.each_own(self.rank, self.model, self.model, self.model.predict)
        penalty = self.draw.choice([None, None, "before", "after"])
        x = self.batch(fails or bool(reentrant) or self.maybe(0.7))

        def backward():
            early = self.penalty() if penalty == "before" else 0
            loss = entry(x, path, hooks, reentrant).float().square().mean()
            self.see("a loss", loss)
            (early + loss + (self.penalty() if penalty == "after" else 0)).backward()

        return backward

    def draw_recovery(self):
        """Sometimes a pass that fails, and PyTorch's steps to go on after it."""
        if not (self.maybe(0.2) and hasattr(self.model, "reset_iter_state")):
            return lambda: None
        backward, zeroes = self.draw_pass(fails=True), self.draw.choice([None, False, False, True])

        def recover():
            with contextlib.suppress(SimulatedError):
                backward()
            self.model.reset_iter_state()
            if zeroes is not None:
                self.optimizer.zero_grad(set_to_none=zeroes)

        return recover

    def evaluate_alone(self):
        for unit in self.units:
            unit.set_reshard_after_forward(False, recurse=False)
            unit.unshard()
        if self.each_own(self.rank, False, True):
            with torch.no_grad():
                self.see("an evaluation", self.model(self.batch(), range(self.depth), {}))
        for unit in self.units:
            unit.reshard()


class Replicated(Program):
    def __init__(self, seed, attaches, meshes):
        super().__init__(seed, attaches)
        self.group = self.draw.choice([None, *meshes[2, 2].get_all_groups()])
        self.has_unused, self.is_view = self.maybe(0.4), self.maybe(0.4)
        self.may_meet = False
        self.model = DistributedDataParallel(
            self.module,
            process_group=self.group,
            bucket_cap_mb=self.draw.choice([25, 0.0005]),
            find_unused_parameters=self.has_unused,
            gradient_as_bucket_view=self.is_view,
        )

    def prepare(self):
        self.attach(exchange=self.draw.choice(["auto", "two_shot", "gather_merge"]))

    def accumulate(self):
        """Ranks differ in their number of micro-batches, and in the layers that they use."""
        for remaining in reversed(range(self.draw.randint(1, 3))):
            is_local = remaining > 0 and self.maybe(0.7)
            skips, fails = self.each_own(self.rank, False, is_local), self.maybe(0.15)
            path = [
                k for k in range(self.depth) if self.each_own(self.rank, True, not self.has_unused)
            ]
            # In a bucket, PyTorch's own all-reduce may be changing a gradient at any time.
            hooks = {
                k: self.reader("a tensor's hook")
                for k in range(self.depth)
                if self.maybe(0.3) and not self.is_view
            }
            has_penalty = self.maybe(0.3) and not self.has_unused
            if fails:  # in the forward pass
                with contextlib.suppress(IndexError):
                    self.model(self.batch(), [self.depth], {})
            if not skips:
                with self.model.no_sync() if is_local else contextlib.nullcontext():
                    loss = self.model(self.batch(), path, hooks).square().mean()
                    (loss + (self.penalty() if has_penalty else 0)).backward()

    def evaluate_alone(self):
        if self.each_own(self.rank, False, True):
            with torch.no_grad():
                self.see("an evaluation", self.module(self.batch(), range(self.depth), {}))


def _fail(_):
    raise SimulatedError


def compare(rank, world, seeds):
    """Return what differs on this rank, by seed. An exception names its seed."""
    meshes = {shape: _mesh(shape) for shape in dict.fromkeys(MESHES)}
    faults = {}
    warnings.simplefilter("ignore", UserWarning)  # about hooks on modules
    for seed in seeds:
        kind, traces = Replicated if seed % 4 == 3 else Sharded, []
        for attaches in (False, True):
            try:
                traces.append(kind(seed, attaches, meshes).run())
            except Exception as error:
                who = "gradwire" if attaches else "plain PyTorch"
                raise RuntimeError(f"seed {seed}, with {who}: {error}") from error
        pairs = itertools.zip_longest(*traces)
        if (pair := next((pair for pair in pairs if pair[0] != pair[1]), None)) is not None:
            faults[seed] = f"rank {rank}: {(pair[0] or pair[1])[0]} differs"
    return faults


def _mesh(shape):
    names = ("replicate", "shard")[-len(shape) :]
    mesh = dist.init_device_mesh("cpu", shape, mesh_dim_names=names)
    timeout = dist.group.WORLD._get_backend(torch.device("cpu")).options._timeout
    for group in mesh.get_all_groups():
        dist.distributed_c10d._set_pg_timeout(timeout, group)
    return mesh


def faults_of(seeds, timeout_s=TIMEOUT_S):
    """Run programs on new ranks, and describe each fault in a line."""
    lines = []
    for result in run_ranks(compare, WORLD, list(seeds), group_timeout_s=timeout_s):
        if isinstance(result, Failure):
            lines.append(f"{result.kind}: {result.message.splitlines()[0]}")
        else:
            lines += [f"seed {seed}, {fault}" for seed, fault in result.items()]
    return sorted(lines)


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--first", type=int, default=0, help="seed")
    parser.add_argument("--count", type=int, default=20, help="programs per start of the ranks")
    parser.add_argument("--minutes", type=float, default=0, help="go on with further seeds")
    parser.add_argument("--timeout", type=float, default=TIMEOUT_S, help="seconds")
    args = parser.parse_args()
    deadline, has_failed = time.monotonic() + 60 * args.minutes, False
    for first in itertools.count(args.first, args.count):
        seeds = list(range(first, first + args.count))
        while found := _INVALID.search(" ".join(faults := faults_of(seeds, args.timeout))):
            print(f"seed {found[1]} is left out: plain PyTorch cannot run it")
            seeds.remove(int(found[1]))
        print(f"seeds {first} to {first + args.count - 1}:", *faults or ["equal"], sep="\n  ")
        has_failed |= bool(faults)
        if time.monotonic() >= deadline:
            return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
