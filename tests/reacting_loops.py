"""Random training loops that skip, clip or rescale by the gradient that they are given.

They have the layouts, specs and thresholds of ``loops.py``, and resume with and without gradwire's
state. Plain PyTorch would make other decisions, so it cannot be the reference. Instead each loop
records what error feedback owes it: the dense means of the steps that it has applied, less what was
delivered for them. The residual must be just that at the end, apart from losses that a warning has
named. No loop may stop training, and no warning may lack its cause.

    python tests/reacting_loops.py --count 500
    python tests/reacting_loops.py --first 17 --count 1
"""

import math
import sys
import warnings

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gradwire.torch._session import state_dict
from loops import (
    CHEAP_COPIES,
    LAYOUTS,
    SPAN,
    TOLERANCE,
    WORLD,
    Cluster,
    Loop,
    logged_warnings,
    main,
)
from torch import nn

STEPS = 24
REACTIONS = ("skips", "skips", "steps with zeros", "clips the norm", "clips values", "normalizes")
#: A stall ends with the trial after six skips, or with that after nine. Bad batches add to that.
MOST_SKIPS = 10


class ReactingLoop(Loop):
    def __init__(self, seed, cluster):
        super().__init__(seed, True, cluster)
        self.stepper = "optimizer"
        self.reaction = self.draw.choice(REACTIONS)
        self.story[2] = self.reaction
        self.scales = self.maybe(0.4, "scales the loss")
        self.probes = self.layout.startswith("DDP") and self.maybe(0.5, "calls autograd.grad")
        self.has_adam = self.maybe(0.5)
        self.micro_batches = self.draw.choice([1, 1, 1, 2])
        # All batches share most of their gradient, so the residual builds up quickly.
        shared = torch.Generator().manual_seed(seed)
        self.inputs = torch.randn(8, SPAN, generator=shared) @ self.basis
        self.slopes = [torch.randn(8, rows, generator=shared) for rows in self.rows]
        self.limit = None
        self.owed = 0.0  #: It is flat, like all gradients here.
        self.expected = set()  #: The warnings that must come, each by a few of its words.
        self.applied = 0
        self.skips = 0  #: in a row

    def new_optimizer(self):
        if self.has_adam:
            self.optimizers = [torch.optim.AdamW(self.parameters)]
        else:
            self.optimizers = [torch.optim.SGD(self.parameters, 1e-3, momentum=0.5)]

    def start(self, weights=None):
        # Only a bound optimizer's discards are seen from the first step on.
        self.binds = self.binds or weights is not None
        super().start(weights)

    def freeze(self, index):
        """These loops train all layers."""

    def train(self):
        with logged_warnings() as said:
            self.start()
            resumes_at = self.draw.randrange(4, STEPS + 8)
            for step in range(STEPS):
                if step == resumes_at and self.applied > 1:
                    self.resume()
                self.step(is_ordinary=step in (0, 1, resumes_at))
            self.check_checkpoint()
            self.check_residual()
            self.finish()
        for words in ("is now halved", "residuals are lost") if dist.get_rank() == 0 else ():
            if sum(words in line for line in said) not in self.allowed_counts(words):
                self.faults.append(f"{words!r} is wrongly missing or present in {said}")

    def allowed_counts(self, words):
        """The job before a resume and the one after it each warn at most once."""
        return (1, 2) if words in self.expected else (0,)

    def resume(self):
        has_state = self.maybe(0.6)
        self.clear(to_none=True)
        if has_state:
            writer = dcp.FileSystemWriter(self.folder, sync_files=False)
            dcp.save({"gradwire": self.state}, storage_writer=writer)
        else:
            self.check_checkpoint()  # This reports a halving in the last step.
            self.owed = 0.0
            self.has_copy = False
            self.expected.add("residuals are lost")
        saved = self.optimizers[0].state_dict()
        if not self.is_sharded:  # A sharded optimizer's state fits only its own mesh.
            self.layout = self.draw.choice(LAYOUTS[:2])
        self.story.append(f"resumes as {self.layout} {'with' if has_state else 'without'} state")
        self.start(self.finish())
        self.optimizers[0].load_state_dict(saved)
        if has_state:
            self.load(self.folder)

    def step(self, is_ordinary):
        """is_ordinary: the batch has no spike and no overflow."""
        may_skip = self.reaction in ("skips", "steps with zeros")
        overflows = self.scales and not is_ordinary and self.maybe(0.08, "overflows")
        is_spike = may_skip and not is_ordinary and self.maybe(0.05, "has a spike")
        dense, delivered = self.gradients(math.inf if overflows else 1e4 if is_spike else 1.0)
        norm = float(delivered.norm())
        if math.isfinite(norm) == overflows:
            self.faults.append("an overflow was lost or repeated")
        if self.limit is None:  # The first mean has no residual in it.
            self.limit = self.draw.choice([1.5, 2.5]) * norm
        if not math.isfinite(norm):
            return
        if may_skip and norm > self.limit:
            self.skip(is_spike)
            return
        if self.reaction == "clips the norm":
            nn.utils.clip_grad_norm_(self.parameters, self.limit)
        elif self.reaction == "clips values":
            nn.utils.clip_grad_value_(self.parameters, float(dense.abs().max()), foreach=False)
        elif self.reaction == "normalizes":
            for parameter in self.parameters:
                parameter.grad.div_(norm)
        self.apply(dense, delivered)

    def apply(self, dense, delivered):
        self.optimizers[0].step()
        self.follow_halving()
        self.owed = self.owed + dense - delivered
        self.applied += 1
        self.skips = 0

    def skip(self, is_spike):
        if self.reaction == "steps with zeros":
            self.clear(to_none=False)
            self.optimizers[0].step()
        if CHEAP_COPIES in self.thresholds and not (self.has_copy or self.scales or is_spike):
            self.owed = 0.0  # Without a copy, the residuals are cleared.
        self.has_copy = True
        self.skips += 1
        if self.skips > MOST_SKIPS:
            self.faults.append("it has stopped training")

    def gradients(self, size):
        """Run the backward passes of a step. Return the dense mean and the delivered one."""
        scale = 2.0 ** self.draw.randint(0, 8) if self.scales else 1.0
        if self.scales:
            self.state.set_loss_scale(scale)
        dense = 0.0
        for index in range(self.micro_batches):
            noisy = [s + 0.3 * torch.randn(s.shape, generator=self.data) for s in self.slopes]
            slopes = {k: size * slope for k, slope in enumerate(noisy)}
            loss = scale * self.model(self.inputs, slopes)
            if self.probes:
                torch.autograd.grad(loss, self.draw.choice(self.parameters), retain_graph=True)
            if index == 0:
                self.clear(self.maybe(0.5))
            loss.backward()
            dense += _flat(g for s in slopes.values() for g in (s.T @ self.inputs, s.sum(0)))
        dist.all_reduce(dense)
        for parameter in self.parameters if self.scales else ():
            parameter.grad.div_(scale)
        return dense / WORLD, _flat(parameter.grad for parameter in self.parameters)

    def follow_halving(self):
        """Under HSDP the replicas of each shard decide for themselves, so this goes by element."""
        (lossy,) = self.state._lossy_states()
        trials = lossy.passes.loop.save().history.trials.items()
        shares = {name: share for name, series in trials if (share := _share_kept(*series))}
        if shares:
            self.expected.add("is now halved")
        if shares and not self.skips:
            self.faults.append("a residual was halved although the loop had stepped")
        if self.skips:
            named = self.module.named_parameters()
            self.owed = self.owed * _flat(torch.full_like(p, shares.get(n, 1.0)) for n, p in named)

    def check_residual(self):
        self.state.set_keep(1.0)
        # The first of these steps may be a trial, which withholds part of the residual.
        for _ in range(1 + (SPAN if self.spec.startswith("powersgd") else 1)):
            self.apply(*self.gradients(0.0))
        size = float(_flat(slope.T @ self.inputs for slope in self.slopes).norm())
        error = float(self.owed.norm())
        if not error <= TOLERANCE * size:
            self.faults.append(f"the residual is off by {error / size:.1%} of a gradient")


def _share_kept(_applied, habit, ended_at, has_limit, discards, large):
    """Return what a trial that drops the rest keeps of a residual, if one is under way."""
    patience = due = 2 if ended_at else 6
    share = 0.5
    while habit + due < discards:
        due, share = due * 3 // 2, share / 2
    is_trial = large >= patience and habit + due == discards
    return share if is_trial and (has_limit or ended_at not in (0, discards)) else None


def _flat(tensors):
    return torch.cat([getattr(t, "full_tensor", t.detach)().flatten() for t in tensors])


def on_gloo(rank, world, folder, seeds):
    """Return this rank's findings. An exception names its seed."""
    warnings.simplefilter("ignore", UserWarning)
    state_dict.SLOTS = WORLD  # for speed
    cluster = Cluster(folder)
    lines = []
    for seed in seeds:
        loop = ReactingLoop(seed, cluster)
        try:
            loop.run()
        except (Exception, dcp.CheckpointException) as error:
            raise RuntimeError(f"seed {seed}: {error!r}: {loop.story}") from error
        lines += [f"seed {seed}: {fault}: {loop.story}" for fault in set(loop.faults)]
    return lines


if __name__ == "__main__":
    sys.exit(main(on_gloo, __doc__))
