"""The intended differences from a release. They apply only in a comparison with that release."""

from collections.abc import Callable
from typing import NamedTuple


class Correction(NamedTuple):
    name: str
    applies: Callable  #: It takes the scenario, the release's result and the new one.
    changes: tuple[str, ...] = ()  #: These entries of the result may differ.
    gone: tuple[str, ...] = ()  #: Warnings with these words may have disappeared.
    added: tuple[str, ...] = ()


def says(result, words):
    return any(words in line for line in result["warnings"])


def lacks_files(scenario):
    return scenario.local_disks and max(scenario.before) > 0


ALL_WEIGHTS = ("saved", "weights")
CLEARS = "the loop clears gradients"
LOST = ("start at zero",)

SINCE_0_9 = (
    Correction(
        "Deliberate discards halve no residual",
        lambda s, old, new: says(old, "is now halved") and not says(new, "is now halved"),
        ALL_WEIGHTS,
        gone=("is now halved",),
        added=(CLEARS,),
    ),
    Correction(
        "A step after six discards may be a trial, which delays half of the residual",
        lambda s, old, new: s.may_end_a_trial,
        ALL_WEIGHTS,
        gone=("is now halved",),
    ),
    Correction(
        "Deliberate discards are not reported as skipped steps",
        lambda s, old, new: s.discards,
        gone=("steps were skipped",),
    ),
    Correction(
        "The warning about cleared gradients names dgc(clip=...)",
        lambda s, old, new: says(old, CLEARS) and says(new, CLEARS),
        gone=(CLEARS,),
        added=(CLEARS,),
    ),
    Correction(
        "An addition to .grad brings no discarded pass back",
        lambda s, old, new: s.discards and s.addition,
        ALL_WEIGHTS,
        added=(CLEARS,),
    ),
    Correction(
        "An initialized optimizer has not resumed",
        lambda s, old, new: s.initializes_optimizer,
        gone=("the optimizer has taken steps before",),
    ),
    Correction(
        "Ranks that lack some files on other nodes resume alike",
        lambda s, old, new: lacks_files(s) and s.before != s.after,
        ("weights",),
        gone=LOST,
        added=(*LOST, "start anew"),
    ),
    Correction(
        "Rank 0 reports at the first exchange that its state does not serve other nodes",
        lambda s, old, new: s.integration == "rank 0's file" and says(new, "nodes have changed"),
        gone=("rank 0 has loaded",),
        added=("nodes have changed",),
    ),
    Correction(
        "Files keep their warm starts when a node is added",
        lambda s, old, new: (
            s.integration in ("Accelerate", "Trainer", "Lightning")
            and (s.by_node, s.before, s.after) == (True, (0, 0), (0, 0, 1, 1))
            and "sgd" in s.spec
        ),
        ("weights",),
    ),
)

BY_RELEASE = {"e257d761": SINCE_0_9}
