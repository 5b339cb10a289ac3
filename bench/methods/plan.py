"""The runs of the study."""

from __future__ import annotations

from gradwire import ArgumentError, _core

from bench.methods.train import TASKS, Job
from testbed.specs import lossy_specs

SEEDS = (0, 1, 2)
TUNING_SEEDS = (100, 101, 102)

BASELINES = ["dense", "torch_fp16", "torch_powersgd"]
RECOMMENDED = ["qsgd", "powersgd", "dgc", "topk"]
#: These are timed on links, on the tasks of TIMED.
COMPARED = [*BASELINES, *RECOMMENDED, "onebit", "lgc"]
TIMED = ["cnn", "gpt", "gpt_wide"]

#: DGC without this library's additions. On the CNN those would hide the effect of masking.
_PUBLISHED_DGC = "dgc(keep=0.001,warmup=200{},defaults=plain)"
_CNN_VARIANTS = [
    *(_PUBLISHED_DGC.format(change) for change in ("", ",momentum=0", ",mask=false", ",clip=4")),
    "dgc(keep=0.001,defaults=plain)",
    "dgc(warmup=0)",
    "dgc(min_count=0)",
    "paper_dgc",
    "paper_lgc",
]
_SHARED_VARIANTS = ["dgc(delay=ignore)", "lgc(mode=server)", "dense_short_momentum"]
_GPT_VARIANTS = [f"{name}(delay=ignore)" for name in ("topk", "onebit")]
VARIANTS = [*_CNN_VARIANTS, *_SHARED_VARIANTS, *_GPT_VARIANTS]
#: On four ranks `efsign` equals `onebit`, and the others send more than `qsgd`.
_ONLY_ON_CNN = ["efsign", "cast", "natural", "gcomp", "co3", "gennorm", "sgc", "adaptive"]
#: These also run three times as long.
LONG = ["dense", "dgc(keep=0.001,defaults=plain)", "dgc"]


def methods() -> list[str]:
    """Every lossy method that `attach` takes."""
    return list(filter(_is_for_training, lossy_specs()))


def _is_for_training(name: str) -> bool:
    try:
        _core.canonical_method(name)
    except ArgumentError:
        return False
    return True


def timed(task: str) -> list[str]:
    return COMPARED if task in TIMED else []


def ranks(task: str) -> int:
    return 2 if task == "cnn_constant" else 4


def full() -> list[Job]:
    on_gpt = [name for name in methods() if name not in _ONLY_ON_CNN]
    specs = {
        "cnn": [*COMPARED, *_SHARED_VARIANTS, *_CNN_VARIANTS, *methods()],
        "gpt": [*COMPARED, *_SHARED_VARIANTS, *_GPT_VARIANTS, *on_gpt],
        "gpt_wide": COMPARED,
        "bert": ["dense", *RECOMMENDED, "onebit"],
        "cnn_constant": ["dense", *methods()],
    }
    jobs = [
        Job(task, spec, seed, TASKS[task].steps, ranks(task), has_curve=spec in timed(task))
        for task in specs
        for spec in dict.fromkeys(specs[task])
        for seed in SEEDS
    ]
    long = [Job("cnn", spec, seed, 3 * TASKS["cnn"].steps) for spec in LONG for seed in SEEDS]
    return jobs + long


def short() -> list[Job]:
    return [Job("cnn", spec, 0, 50) for spec in ["dense", "qsgd", "powersgd", "topk"]]
