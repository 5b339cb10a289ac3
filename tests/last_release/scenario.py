"""A seed determines a training loop, and how it is saved and resumed."""

import random
from dataclasses import dataclass

STEPS = 5  #: A job takes so many before the checkpoint, and so many after it.
#: Their results do not depend on the number of exchanges, so a discarded pass leaves no trace.
PLAIN_SPECS = (
    "topk(keep=0.02,values=f32,defaults=plain)",
    "dgc(keep=0.02,momentum=0.9,exact=true,defaults=plain)",
    "powersgd(matrix_rank=2,defaults=plain)",
    "acpsgd(matrix_rank=2,defaults=plain)",
)
SPECS = (*PLAIN_SPECS, *PLAIN_SPECS, "topk", "acpsgd", "dgc(warmup=0,defaults=tuned)", "qsgd")
INTEGRATIONS = {
    "Accelerate": 9,
    "Trainer": 2,
    "Lightning": 1,
    "own files": 3,
    "rank 0's file": 2,
    "DCP": 2,
    "DCP with FSDP2": 1,
}
NODES = ((0, 1), (0, 1), (0, 0), (0, 0), (0, 1, 2), (0, 1, 2), (0, 0, 1), (0, 0, 1, 1))


@dataclass(frozen=True)
class Scenario:
    seed: int
    integration: str
    spec: str
    optimizer: str
    before: tuple[int, ...]  #: The node of each rank.
    after: tuple[int, ...]
    by_node: bool  #: A node's ranks share their residuals.
    local_disks: bool
    order: str  #: of loading
    discards: dict[int, int]  #: The number of passes that the loop discards before each step.
    discarded_size: float
    addition: str | None  #: The loop adds this to ``.grad``.
    sums_elsewhere: bool
    initializes_optimizer: bool  #: ``get_state_dict`` precedes the first step.

    @property
    def may_end_a_trial(self):
        """gradwire cannot tell these discards from the steps that a limit on the norm skips."""
        return 6 in self.discards.values()


def draw(seed):
    chance = random.Random(seed)
    (integration,) = chance.choices([*INTEGRATIONS], [*INTEGRATIONS.values()])
    before = chance.choice(NODES)
    more = (*before, *[before[-1] + 1] * before.count(0))[:4]
    fewer = tuple(node for node in before if node < before[-1])
    after = chance.choice([before, more, fewer if len(fewer) > 1 else more, chance.choice(NODES)])
    by_node = "FSDP2" not in integration and chance.random() < 0.6
    if integration == "own files" and by_node:  # merge_states does not regroup nodes.
        after = chance.choice([nodes for nodes in NODES if len(nodes) == len(before)])
    orders = ["together"]
    if integration in ("Accelerate", "own files", "rank 0's file"):
        orders += ["rank 0 first", "last rank first"]
    discards = {}
    if (kind := chance.random()) < 0.4:  # This is an evaluation or a bad batch.
        discards = {chance.randrange(2 * STEPS): chance.choice([1, 1, 1, 2, 4, 5, 6, 8, 12, 60])}
    elif kind < 0.5:  # This is a GAN or adversarial training.
        discards = dict.fromkeys(range(chance.randrange(3), 2 * STEPS), chance.choice([1, 5, 7]))
    return Scenario(
        seed=seed,
        integration=integration,
        spec=chance.choice(SPECS),
        optimizer=chance.choice(["SGD", "SGD with weight decay", "AdamW"]),
        before=before,
        after=after,
        by_node=by_node,
        local_disks=integration in ("Accelerate", "Trainer") and chance.random() < 0.5,
        order=chance.choice(orders),
        discards=discards,
        discarded_size=chance.choice([1.0, 1.0, 200.0]),
        addition=chance.choice([None, None, None, "weight decay", "L1", "rounding"]),
        sums_elsewhere=not discards and chance.random() < 0.3,
        initializes_optimizer=chance.random() < 0.15,
    )
