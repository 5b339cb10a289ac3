"""Random training loops, which error feedback must follow without losing or inventing a gradient.

A seed determines a layout, a spec, and what the loop does in each step. The loop runs with plain
PyTorch and with gradwire. Its gradients do not depend on the weights, so once the residuals have
been sent, plain SGD has reached the same weights. Nor may gradwire have sent more bytes than
PyTorch, or have changed the keys and sizes of its checkpoint.

The seed also draws the thresholds of size, so that these small models behave like large ones. Only
an ordinary pass that a large model discards without a copy of its state may change the weights,
and by no more than that pass. ``reacting_loops.py`` has loops whose decisions depend on gradients.

    python tests/loops.py --count 500
    python tests/loops.py --first 17 --count 1
"""

import argparse
import contextlib
import importlib
import logging
import math
import os
import random
import sys
import tempfile
import warnings
from functools import partial
from pathlib import Path
from unittest import mock

import gradwire.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from ranks import Failure, run_ranks
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

WORLD, WIDTH, RATE = 4, 64, 0.125
ROWS = (70, 64, 256)  # of the layers; the first is sharded unevenly
#: The library's thresholds are compiled in, so some models have a layer above them: the blocks of
#: error feedback (2**14 elements), coding on threads (2**15), the ranges of a quantizer (2**16),
#: sampled selection (2**17) and the batches of an exchange (2**18).
MANY_ROWS = (70, 64, 4200)
CHEAP_COPIES = "_loop.passes", "_CHEAP_COPIES"
#: The package's thresholds by module, each with values that put the models on its other side.
THRESHOLDS = {
    CHEAP_COPIES: [(0, 2**16), (0, 2**16), (0, 0)],
    ("_lossy.local_group", "_LEAST_SLICED"): [1],
    ("_lossy.mapped", "_LEAST_MAPPED_BYTES"): [1],
    ("_loop.samples", "_WEIGHTS"): [2**8],
    ("_loop.samples", "_LEAST_WEIGHTS"): [16],
    ("_frontends.fsdp.lossy", "_LEAST_APART"): [1],
    ("_session.routes.chunks", "CHUNK_BYTES"): [2**13],
}
#: The inputs span so few dimensions that powersgd sends its residual in a few steps.
SPAN = 6
WITH_RESIDUALS = (
    "topk(keep=0.05,values=f32)",
    "topk(keep=0.002,values=f32,defaults=plain)",
    "dgc(keep=0.02,values=f32,momentum=0,warmup=0)",
    "powersgd(defaults=plain)",
)
WITHOUT = ("qsgd(levels=32767)", "lossless", "disabled")
LAYOUTS = ("DDP", "DDP by node", "FSDP2", "FSDP2", "HSDP")
NODES = ([0, 1, 2, 3], [0, 0, 1, 1], [0, 0, 1, 1], [0, 1, 0, 1])
#: Rounding in float32 and by qsgd is below 1e-4. One pass more or less is above 1e-2.
TOLERANCE = 1e-3


class Model(nn.Module):
    def __init__(self, rows):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, count) for count in rows)

    def forward(self, x, slopes):
        """The loss is linear in the weights. A layer without a slope is not used."""
        return sum((self.layers[k](x) * slope).sum() for k, slope in slopes.items())


class Loop:
    """``draw`` gives all ranks the same numbers, with and without gradwire."""

    def __init__(self, seed, attaches, cluster):
        self.draw, self.attaches, self.cluster = random.Random(seed), attaches, cluster
        self.data = torch.Generator().manual_seed(WORLD * seed + dist.get_rank())
        self.basis = torch.randn(SPAN, WIDTH, generator=torch.Generator().manual_seed(seed))
        self.folder = cluster.folder / str(seed)
        self.layout, self.spec = self.draw.choice(LAYOUTS), self.draw.choice(WITH_RESIDUALS)
        self.stepper = self.draw.choice(
            [*["optimizer"] * 5, "closure", "backward", "copies", "hand"]
        )
        self.sums_elsewhere = self.stepper == "optimizer" and self.maybe(0.25)
        self.binds, self.exempts = self.maybe(0.75), self.maybe(0.3)
        self.scales = self.stepper == "optimizer" and self.maybe(0.3)
        self.factor = self.draw.choice([1, 1, 0.5]) if self.stepper == "optimizer" else 1
        self.state, self.faults, self.story = None, [], [self.layout, self.spec, self.stepper]
        self.sent = self.dense = 0
        sizes = random.Random(f"sizes {seed}")
        self.rows = MANY_ROWS if sizes.random() < 0.1 else ROWS
        drawn = {key: sizes.choice([None, *values]) for key, values in THRESHOLDS.items()}
        self.thresholds = {key: value for key, value in drawn.items() if value is not None}
        #: The first layer's loss is multiplied by this.
        self.weight = sizes.choice([1.0, 1.0, 1.0, 1.0, 0.0, 1e-30])
        self.story.append({name: value for (_, name), value in self.thresholds.items()})
        self.has_trained = False
        self.has_copy = False  #: A discard has made gradwire keep a copy of its state.
        self.at_losses = []  #: Each has a parameter's number and its weights when it had no copy.

    def maybe(self, probability, event=None):
        happens = self.draw.random() < probability
        if happens and event:
            self.story.append(event)
        return happens

    # --- a job ------------------------------------------------------------------------------------

    def start(self, weights=None):
        self.module = self.model = Model(self.rows).to(self.cluster.device)
        for k, parameter in enumerate(self.module.parameters()):
            parameter.detach().copy_(0 if weights is None else weights[k])
        self.is_sharded = not self.layout.startswith("DDP")
        if self.is_sharded:
            self.mesh = self.cluster.meshes[self.layout]
            for unit in [*(layer for layer in self.module.layers if self.maybe(0.7)), self.module]:
                fully_shard(unit, mesh=self.mesh)
        else:
            self.model = DistributedDataParallel(
                self.module,
                bucket_cap_mb=self.draw.choice([25, 0.01]),
                find_unused_parameters=True,
                gradient_as_bucket_view=self.maybe(0.4),
            )
        self.parameters = list(self.module.parameters())
        self.frozen = self.draw.choice([None, None, None, 0, 2])
        self.freeze(self.frozen)
        self.new_optimizer()
        self.attach(self.draw.choice(NODES))
        self.is_followed = self.binds

    def attach(self, nodes):
        if not self.attaches:
            return
        options = self.cluster.options(nodes)
        if self.spec in WITH_RESIDUALS:
            options["local_group"] = "auto" if self.layout == "DDP by node" else None
            exempt = gradwire.torch.Rule("layers.2.*", spec="lossless")
            options["rules"] = [exempt] if self.exempts else None
        if self.binds and self.stepper != "hand":
            options["optimizer"] = self.optimizers
        switch = {"GRADWIRE_DISABLE": "1"} if self.spec == "disabled" else {}
        with mock.patch.dict(os.environ, switch), contextlib.ExitStack() as stack:
            stack.callback(logging.disable, logging.NOTSET)
            logging.disable(logging.WARNING)
            spec = "topk" if switch else self.spec
            self.state = gradwire.torch.attach(self.model, spec, **options)
        self.outline = _outline(self.state.state_dict())

    def new_optimizer(self):
        stepped = self.parameters
        if self.stepper == "copies":
            stepped = self.copies = [p.detach().clone() for p in self.parameters]
        groups = [[p] for p in stepped] if self.steps_in_backward else [stepped]
        kind = self.draw.choice(["foreach", "foreach" if self.is_sharded else "fused", None])
        self.optimizers = [torch.optim.SGD(g, RATE, **{kind: True} if kind else {}) for g in groups]
        if self.steps_in_backward:
            for parameter, optimizer in zip(self.parameters, self.optimizers, strict=True):
                is_trained, parameter.requires_grad = parameter.requires_grad, True
                parameter.register_post_accumulate_grad_hook(partial(_step_now, optimizer))
                parameter.requires_grad = is_trained

    @property
    def steps_in_backward(self):
        return self.stepper == "backward" and self.is_sharded

    def freeze(self, index):
        self.frozen = index
        for k, layer in enumerate(self.module.layers):
            layer.requires_grad_(k != index)

    def resume(self):
        """The residuals must move to other nodes and meshes. Other changes send them first."""
        layout = self.draw.choice([self.layout, self.layout, self.draw.choice(LAYOUTS)])
        spec = self.draw.choice([self.spec, self.spec, self.draw.choice(WITH_RESIDUALS + WITHOUT)])
        self.story.append(f"resumes as {layout} with {spec}")
        is_new = spec != self.spec or layout.startswith("DDP") != self.layout.startswith("DDP")
        if is_new:
            self.send_residuals()
            self.has_trained = False
            self.has_copy = False
        folder = self.folder / str(len(self.story))
        if self.attaches:
            writer = dcp.FileSystemWriter(folder, sync_files=False)
            dcp.save({"gradwire": self.state}, storage_writer=writer)
        weights, self.layout, self.spec = self.finish(), layout, spec
        self.start(weights)
        if self.attaches:
            with logged_warnings() as said:
                self.load(folder)
            if spec in WITH_RESIDUALS and is_new != any("without residuals" in s for s in said):
                self.faults.append(f"resuming has logged {said}")

    def load(self, folder):
        dcp.load({"gradwire": self.state}, checkpoint_id=folder)
        self.outline = _outline(self.state.state_dict())

    def send_residuals(self):
        self.freeze(None)
        if self.spec not in WITH_RESIDUALS or not self.attaches:
            return
        self.state.set_keep(1.0)
        counted = self.sent, self.dense, self.data.get_state()
        for _ in range(6 if self.spec.startswith("powersgd") else 1):
            self.update(lambda: self.backward(0.0, range(len(ROWS))), 1.0)
            self.clear(to_none=True)
        self.sent, self.dense = counted[:2]
        self.data.set_state(counted[2])

    def finish(self):
        if self.state is not None:
            self.state.close()
        return [getattr(p, "full_tensor", p.detach)().detach() for p in self.parameters]

    def run(self):
        with contextlib.ExitStack() as stack:
            for (module, name), value in self.thresholds.items():
                owner = importlib.import_module(f"gradwire.torch.{module}")
                stack.enter_context(mock.patch.object(owner, name, value))
            return self.train()

    def train(self):
        self.start()
        for _ in range(self.draw.randint(3, 6)):
            resumes = self.maybe(0.2)
            # In a checkpoint, the shards of plain FSDP2 cannot tell zeros from a sparse mean.
            has_stepped = self.step(self.maybe(0.5) or (resumes and self.layout == "FSDP2"))
            if self.maybe(0.15, "evaluates"):
                with torch.no_grad():
                    self.model(*self.batch(1.0, range(len(ROWS))))
                if self.is_sharded:
                    self.model.reshard()
            if self.maybe(0.15, "freezes"):
                self.freeze(self.draw.choice([None, 0, 1, 2]))
                self.outline = self.state and _outline(self.state.state_dict())
            # Nothing tells whether an unknown optimizer gets the sum of earlier, cleared passes.
            may_replace = has_stepped and self.stepper in ("optimizer", "closure")
            if may_replace and self.maybe(0.15, "new optimizer"):
                self.new_optimizer()
                self.is_followed = False
                if self.attaches and self.binds:
                    self.state.bind(optimizer=self.optimizers)
            self.check_checkpoint()
            if resumes:
                self.resume()
        self.send_residuals()
        return self.finish()

    def check_checkpoint(self):
        if self.attaches and self.outline != _outline(self.state.state_dict()):
            self.faults.append("the keys or sizes of the state have changed")

    # --- a step -----------------------------------------------------------------------------------

    def step(self, to_none):
        """Tell whether it has updated the weights."""
        # Gradients that are dropped before the optimizer has been seen stay in the residual.
        may_cancel = self.stepper == "optimizer" and self.is_followed
        may_drop = may_cancel and not self.sums_elsewhere
        scale = 2.0 ** self.draw.randint(0, 12) if self.scales else 1.0
        if may_drop and self.maybe(0.2, "discards a pass"):
            size = self.draw.choice([1.0, 1000.0])
            self.accumulate(size * scale, scale)
            self.note_discard(is_spike=size > 1)
            self.clear(to_none)
        overflows = self.scales and may_drop and self.maybe(0.2, "overflows")
        if skips := overflows or (may_drop and self.maybe(0.15, "skips")):
            self.accumulate(scale, scale, overflows)
            self.note_discard(is_spike=False)
        else:
            cancelled = self.draw.randrange(len(ROWS))
            cancels = may_cancel and self.maybe(0.2, "cancels")
            clips = self.maybe(0.3)

            def edit():
                if clips:  # The limit is never reached, since the two runs' norms differ.
                    nn.utils.clip_grad_norm_(self.parameters, 1e9)
                if cancels:
                    self.allow_for([2 * cancelled, 2 * cancelled + 1])
                for p in self.module.layers[cancelled].parameters() if cancels else ():
                    p.grad = None if to_none or p.grad is None else p.grad.zero_()

            self.update(lambda: self.accumulate(scale, scale), scale, edit)
            self.is_followed = True
            self.has_trained = True
        self.clear(to_none)
        return not skips

    def note_discard(self, is_spike):
        if not is_spike:
            self.allow_for(range(len(self.parameters)))
        elif self.weight != 1:  # The first layer has no spike, so for it the pass is ordinary.
            self.allow_for([0, 1])
        self.has_copy = self.has_trained

    def allow_for(self, indices):
        """These may lose their residuals, which the two runs' weights now differ by."""
        is_large = CHEAP_COPIES in self.thresholds
        if not is_large or not self.has_trained or self.has_copy or self.scales:
            return
        for k in indices if self.spec in WITH_RESIDUALS else ():
            weight = self.parameters[k]
            self.at_losses.append(
                (k, getattr(weight, "full_tensor", weight.detach)().detach().clone())
            )

    def update(self, compute, scale, edit=lambda: None):
        if self.stepper == "closure":
            self.optimizers[0].step(compute)
            return
        compute()
        if self.steps_in_backward:
            return
        for p in self.parameters:
            if p.grad is not None and scale != self.factor:
                p.grad.mul_(self.factor / scale)
        edit()
        with torch.no_grad():
            if self.stepper == "hand":
                for p in self.parameters:
                    p.data.sub_(0 if p.grad is None else p.grad, alpha=RATE)
            elif self.stepper == "copies":
                for p, copy in zip(self.parameters, self.copies, strict=True):
                    copy.grad, p.grad = p.grad, None
                self.optimizers[0].step()
                for p, copy in zip(self.parameters, self.copies, strict=True):
                    p.copy_(copy)
            else:
                self.optimizers[0].step()

    def accumulate(self, size, scale, overflows=False):
        count, sums = self.draw.choice([1, 1, 2, 3]), {}
        spoiled = self.draw.randrange(count) if overflows else None
        trained = [k for k in range(len(ROWS)) if k != self.frozen]
        used = trained[1:] if self.maybe(0.15) else trained
        self.story.append(f"{count} passes" + " summed elsewhere" * self.sums_elsewhere)
        for k in range(count):
            is_local = k < count - 1 and not self.sums_elsewhere and self.maybe(0.5)
            is_spoiled = k == spoiled and dist.get_rank() == 1
            self.backward(math.inf if is_spoiled else size, used, is_local, scale)
            if self.sums_elsewhere:
                for p in (p for p in self.parameters if p.grad is not None):
                    sums[p] = sums[p] + p.grad if p in sums else p.grad.clone()
                self.clear(self.maybe(0.5))
        for p, total in sums.items():
            p.grad = total

    def backward(self, size, used, is_local=False, scale=1.0):
        if self.state is not None and self.scales:
            self.state.set_loss_scale(scale)
        before = self.gradient_bytes()
        if self.is_sharded:
            self.model.set_requires_gradient_sync(not is_local)
        with self.model.no_sync() if is_local and not self.is_sharded else contextlib.nullcontext():
            self.model(*self.batch(size, used)).backward()
        self.sent += self.gradient_bytes() - before
        if not is_local:
            reduced = used if self.is_sharded else range(len(ROWS))
            # These are the parts of the gradients that a rank sends in ring collectives.
            share = {"FSDP2": 3 / 4, "HSDP": 1}.get(self.layout, 3 / 2)
            self.dense += share * sum(4 * self.rows[k] * (WIDTH + 1) for k in reduced)

    def batch(self, size, used):
        x = torch.randn(8, SPAN, generator=self.data) @ self.basis
        slopes = {k: size * torch.randn(8, self.rows[k], generator=self.data) for k in used}
        if 0 in slopes and self.has_trained:  # The residual of its earlier gradients drains.
            slopes[0] *= self.weight
        device = self.cluster.device
        return x.to(device), {k: slope.to(device) for k, slope in slopes.items()}

    def clear(self, to_none):
        for p in self.parameters:
            p.grad = None if to_none or p.grad is None else p.grad.zero_()

    def gradient_bytes(self):
        if self.state is None or self.spec not in WITH_RESIDUALS:
            return 0
        stats = self.state.stats()
        return stats.sent_bytes - stats.all_gather.sent_bytes


class Cluster:
    """The ranks of a test, on Gloo."""

    def __init__(self, folder, device="cpu"):
        self.folder, self.device = Path(folder), torch.device(device)
        names = ("replicas", "shards")
        self.meshes = {
            "FSDP2": dist.init_device_mesh(self.device.type, (WORLD,)),
            "HSDP": dist.init_device_mesh(self.device.type, (2, 2), mesh_dim_names=names),
        }

    def options(self, nodes):
        return {"nodes": nodes} if self.device.type == "cpu" else {}


def _step_now(optimizer, _parameter):
    optimizer.step()
    optimizer.zero_grad()


def _outline(value):
    if isinstance(value, dict):
        return {key: _outline(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_outline, value))
    return value.shape if isinstance(value, torch.Tensor) else None


@contextlib.contextmanager
def logged_warnings():
    said, logger = [], logging.getLogger("gradwire.torch")
    with mock.patch.object(logger, "warning", lambda text, *own: said.append(text % own)):
        yield said


def faults_on(cluster, seeds):
    """Return this rank's findings. An exception names its seed."""
    warnings.simplefilter("ignore", UserWarning)
    logging.getLogger("gradwire.torch").setLevel(logging.ERROR)
    lines = []
    for seed in seeds:
        plain, lossy = Loop(seed, False, cluster), Loop(seed, True, cluster)
        try:
            pairs = list(zip(plain.run(), lossy.run(), strict=True))
        except (Exception, dcp.CheckpointException) as error:
            cause = str(error).strip().splitlines()[-1]
            raise RuntimeError(f"seed {seed}: {cause}: {lossy.story}") from error
        size = max(float(expected.norm()) for expected, _ in pairs)
        errors = torch.tensor([float((found - expected).norm()) for expected, found in pairs])
        for (k, expected), (_, found) in zip(plain.at_losses, lossy.at_losses, strict=True):
            errors[k] -= float((found - expected).norm())
        error = float(errors.max())
        if not error <= TOLERANCE * size:
            lossy.faults.append(f"the weights differ by {error / size:.1%}")
        totals = torch.tensor([lossy.sent, lossy.dense], device=cluster.device)
        dist.all_reduce(totals)
        if (ratio := float(totals[0] / totals[1])) > 1:
            lossy.faults.append(f"it has sent {ratio:.2f} times the bytes of PyTorch")
        lines += [f"seed {seed}: {fault}: {lossy.story}" for fault in set(lossy.faults)]
    return lines


def _on_gloo(rank, world, folder, seeds):
    with contextlib.suppress(AttributeError):  # The test can also run on release 0.6.
        gradwire.torch._session.state_dict.SLOTS = WORLD  # for speed
    return faults_on(Cluster(folder), seeds)


def faults_of(seeds, worker=_on_gloo):
    """Run loops on new ranks, and describe each fault in a line."""
    with tempfile.TemporaryDirectory() as folder:
        results = run_ranks(worker, WORLD, folder, list(seeds), group_timeout_s=60)
    found = ([f"{r.kind}: {r.message}"] if isinstance(r, Failure) else r for r in results)
    return sorted({line for lines in found for line in lines})


def main(worker=_on_gloo, description=__doc__):
    parser = argparse.ArgumentParser(description=description.partition("\n")[0])
    parser.add_argument("--first", type=int, default=0, help="seed")
    parser.add_argument("--count", type=int, default=20, help="seeds")
    parser.add_argument("--batch", type=int, default=20, help="seeds per start of the ranks")
    os.environ["TORCH_CPP_LOG_LEVEL"] = "ERROR"  # DDP warns if all parameters are used.
    args, has_failed = parser.parse_args(), False
    seeds = range(args.first, args.first + args.count)
    for batch in (seeds[at : at + args.batch] for at in range(0, args.count, args.batch)):
        faults = faults_of(batch, worker)
        print(f"seeds {batch[0]} to {batch[-1]}:", *faults or ["right"], sep="\n  ", flush=True)
        has_failed |= bool(faults)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
