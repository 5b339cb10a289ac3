"""One rank's model and loop in a scenario, before or after its checkpoint."""

import contextlib
import hashlib
from datetime import timedelta

import torch
import torch.distributed as dist
from last_release.scenario import STEPS
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.fsdp import fully_shard

TIMEOUT = timedelta(seconds=60)
WIDTH = 64


class Job:
    def __init__(self, scenario, resumes, folder, store):
        self.scenario, self.resumes, self.store = scenario, resumes, store
        self.nodes = scenario.after if resumes else scenario.before
        self.rank, self.world = dist.get_rank(), len(self.nodes)
        self.steps = range(STEPS, 2 * STEPS) if resumes else range(STEPS)
        node = self.nodes[self.rank]
        # A node that has been added gets a copy of the first node's disk.
        self.folder = folder / str(node if scenario.local_disks and node in scenario.before else 0)
        self.folder.mkdir(parents=True, exist_ok=True)
        self.options = {"nodes": [*self.nodes], "threads": 1}
        self.options["local_group"] = "auto" if scenario.by_node else None
        torch.manual_seed(scenario.seed)
        self.module = nn.Sequential(nn.Linear(WIDTH, 96), nn.Tanh(), nn.Linear(96, WIDTH, False))
        if "FSDP2" in scenario.integration:
            fully_shard(self.module, mesh=dist.init_device_mesh("cpu", (self.world,)))
        if scenario.optimizer == "AdamW":
            self.optimizer = torch.optim.AdamW(self.module.parameters())
        else:
            decay = 1e-3 if "decay" in scenario.optimizer else 0
            self.optimizer = torch.optim.SGD(self.module.parameters(), 2e-3, 0.9, 0, decay)
        if scenario.initializes_optimizer:
            get_optimizer_state_dict(self.module, self.optimizer)
        self.cleanup = contextlib.ExitStack()

    def train(self, model, optimizer, backward=torch.Tensor.backward):
        for step in self.steps:
            self.compute_gradients(step, model, backward)
            optimizer.step()

    def compute_gradients(self, step, model, backward):
        scenario, parameters = self.scenario, [*self.module.parameters()]

        def run_pass(index, size=1.0):
            data = torch.Generator().manual_seed(hash((scenario.seed, self.rank, step, index)))
            x = torch.randn(32, WIDTH, generator=data)
            self.module.zero_grad()
            backward(size * (model(x) - x).square().sum(1).mean())
            return [parameter.grad for parameter in parameters]

        for index in range(scenario.discards.get(step, 0)):
            run_pass(2 + index, scenario.discarded_size)
        earlier = run_pass(1) if scenario.sums_elsewhere else None
        for index, gradient in enumerate(run_pass(0)):
            weight = parameters[index].detach()
            if earlier:
                gradient.add_(earlier[index]).div_(2)
            if scenario.addition == "rounding":
                gradient.mul_(1.7).div_(1.7)
            elif scenario.addition:
                gradient.add_(weight.sign() if scenario.addition == "L1" else weight, alpha=1e-4)

    def load_in_order(self, load):
        """No peer answers a rank during its turn, so a short time-out only ends a hang early."""
        if self.scenario.order == "together":
            load()
            return
        ranks = range(self.world)
        for turn in ranks if self.scenario.order == "rank 0 first" else reversed(ranks):
            if turn == self.rank:
                dist.group.WORLD.set_timeout(timedelta(milliseconds=50))
                try:
                    load()
                    self.store.set(f"turn {turn}", "")
                except Exception as error:
                    self.store.set(f"turn {turn}", repr(error))
                dist.group.WORLD.set_timeout(TIMEOUT)
            if cause := self.store.get(f"turn {turn}").decode():
                raise RuntimeError("loading hangs" if "Timed out" in cause else cause)

    def weights(self):
        whole = [getattr(p, "full_tensor", p.detach)() for p in self.module.parameters()]
        values = nn.utils.parameters_to_vector(whole).detach()
        assert values.isfinite().all(), "the run has diverged"
        return hashlib.sha256(values.numpy().tobytes()).hexdigest()[:16]
