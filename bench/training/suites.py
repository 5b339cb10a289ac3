"""The cases that the training benchmark measures."""

import itertools
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

#: Hugging Face repository and task of each model.
MODELS = {
    "gpt2": ("openai-community/gpt2", "CausalLM"),
    "bert-base-uncased": ("google-bert/bert-base-uncased", "SequenceClassification"),
    "resnet-50": ("microsoft/resnet-50", "ImageClassification"),
    "vit-base-patch16-224": ("google/vit-base-patch16-224", "ImageClassification"),
}
#: Gradients of passes under autocast. "autocast" means float32 gradients rounded to bfloat16.
REAL_AUTOCAST = "real_autocast"
DTYPES = ("bf16", "autocast", REAL_AUTOCAST, "f32")
TRAINERS = (
    "ddp",
    "fsdp2",
    "fsdp2_whole",
    "fsdp2_gradients",
    "hsdp",
    "optimizer",
    "backend",
    "diloco",
)
LINKS = ("100mbit+40ms", "300mbit+10ms", "1gbit", "2500mbit", "10gbit")
NODE_LINKS = ("100mbit", "100mbit+20ms")
#: Prefixes of a spec: local_group="auto", or a process group of the host's ranks.
LOCAL, SUBGROUP = "local:", "subgroup:"
#: Prefix of a spec: connections=1.
SINGLE = "single:"
LOSSY_LINK = "300mbit+40ms+0.05%"
#: PyTorch's own contenders, and the kinds of case that have them.
TORCH_SPECS = {"fp16_hook": ("ddp", "bytes", "doctor"), "torch_zero": ("optimizer",)}


@dataclass(frozen=True)
class Case:
    """The conditions under which specs are compared with plain PyTorch."""

    kind: str
    link: str
    ranks: int  #: of all hosts together
    model: str
    dtype: str
    micro_batches: int  #: that have accumulated in REAL_AUTOCAST gradients
    per_host: int = 1
    compute_ms: int = 0  #: simulated accelerator time per step
    elements: int = 0  #: of the sample; 0 for the default
    baseline: str = "plain"

    @property
    def hosts(self) -> int:
        return self.ranks // self.per_host


@dataclass(frozen=True)
class Grid:
    """All combinations of the listed values."""

    links: Sequence[str]
    specs: Sequence[str] = ("lossless",)
    kinds: Sequence[str] = ("ddp",)
    layouts: Sequence[str] = ("2x1",)
    models: Sequence[str] = ("gpt2",)
    dtypes: Sequence[str] = ("bf16", "autocast")
    micro_batches: Sequence[int] = (1,)
    compute: Sequence[int] = (0,)
    elements: int = 0
    baseline: str = "plain"


def _against_one_connection(link: str, elements: int, kind: str = "ddp") -> Grid:
    baseline = f"{SINGLE}lossless"
    return Grid([link], kinds=[kind], dtypes=["autocast"], elements=elements, baseline=baseline)


def _predicted(link: str, layout: str, dtype: str, compute: int, elements: int) -> Grid:
    return Grid(
        [link],
        kinds=["doctor"],
        layouts=[layout],
        dtypes=[dtype],
        compute=[compute],
        elements=elements,
    )


SUMMARY_LINKS, SUMMARY_COMPUTE_MS = ("100mbit", "300mbit", "1gbit"), 500
_SUMMARY = Grid(
    SUMMARY_LINKS,
    ["fp16_hook", "lossless", "bf16+lossless", "qsgd", "powersgd"],
    layouts=["2x4"],
    dtypes=[REAL_AUTOCAST],
    micro_batches=[1, 16],
    compute=[SUMMARY_COMPUTE_MS],
)

SUITES = {
    "summary": [
        _SUMMARY,
        replace(_SUMMARY, links=["300mbit"], micro_batches=[4]),
        replace(_SUMMARY, kinds=["fsdp2_whole"], dtypes=["bf16"], specs=["lossless", "qsgd"]),
    ],
    "lossless": [Grid(LINKS[:4], models=tuple(MODELS))],
    "auto": [Grid(LINKS, ["lossless", "auto", "fp16_hook"])],
    "hook": [
        Grid(
            ["1gbit"],
            ["lossless", "fp16_hook"],
            dtypes=["f32", REAL_AUTOCAST],
            micro_batches=[1, 4],
        )
    ],
    "cpu": [Grid(["1gbit"], ["lossless(coder=stored)", "lossless(level=0)"])],
    "lossy": [
        Grid(
            ["1gbit"],
            [
                *("qsgd", "qgz", "thc", "gcomp", "onebit", "topk", "dgc(warmup=0)"),
                *("sidco(warmup=0)", "lhc", "powersgd", "acpsgd"),
            ],
            dtypes=["f32"],
        )
    ],
    "ranks": [Grid(LINKS[:1], layouts=["4x1"])],
    "fsdp2": [Grid(LINKS[:1], kinds=["fsdp2"], dtypes=["bf16"])],
    "optimizer": [Grid(LINKS[:1], ["lossless", "torch_zero"], ["optimizer"], dtypes=["bf16"])],
    "backend": [Grid(["1gbit"], kinds=["backend"], dtypes=["bf16"])],
    "bytes": [
        Grid(
            ["1gbit"],
            ["lossless(level=0)", "lossless(level=2)"],
            ["bytes"],
            ["2x1", "8x1"],
            dtypes=[REAL_AUTOCAST],
            micro_batches=[1, 4, 16],
        )
    ],
    "nodes": [
        Grid(NODE_LINKS, ["lossless", "local:lossless"], layouts=["2x4"]),
        Grid(NODE_LINKS, layouts=["2x2", "4x2"], dtypes=["bf16"]),
        Grid(NODE_LINKS, ["lossless", "local:lossless"], ["fsdp2_whole"], ["2x4"], dtypes=["bf16"]),
        Grid(["100mbit"], ["lossless", "local:lossless"], ["optimizer"], ["2x4"], dtypes=["bf16"]),
        Grid(["100mbit"], ["fp16_hook", "qsgd"], layouts=["2x4"], dtypes=["autocast"]),
    ],
    "compute": [
        Grid(["2500mbit"], ["lossless", "fp16_hook", "qsgd"], dtypes=["autocast"], compute=[180]),
        Grid(["100mbit"], layouts=["2x4"], dtypes=["bf16"], compute=[1000]),
    ],
    "sharded": [
        Grid(["300mbit"], kinds=["hsdp"], dtypes=["bf16"], compute=[0, 900], elements=12_000_000),
        Grid(["100mbit"], ["powersgd(start=0)", "topk"], ["hsdp"], ["2x2"], dtypes=["f32"]),
        Grid(
            ["1gbit"],
            ["local:lossless(coder=stored)", "qsgd", "blockwise(bits=4)"],
            ["fsdp2_gradients"],
            ["2x2"],
            dtypes=["f32"],
        ),
    ],
    "connections": [
        _against_one_connection(LOSSY_LINK, 12_000_000),
        _against_one_connection("1gbit+80ms", 100_000_000),
        _against_one_connection("300mbit+40ms", 12_000_000),
    ],
    "diloco": [_against_one_connection(LOSSY_LINK, 12_000_000, "diloco")],
    "doctor": [
        _predicted("1gbit", "2x1", "autocast", 600, 50_000_000),
        _predicted("100mbit", "2x2", "bf16", 500, 8_000_000),
        _predicted("300mbit+10ms", "3x1", "bf16", 500, 20_000_000),
        _predicted("10gbit", "2x1", "bf16", 100, 100_000_000),
    ],
    "finetune": [
        Grid(
            ["1gbit"],
            kinds=["finetune"],
            layouts=["2x1", "2x2"],
            models=["distilbert/distilgpt2"],
            dtypes=["autocast"],
        )
    ],
}


def parse_layout(text: str) -> tuple[int, int]:
    """Return the number of hosts and of ranks on each."""
    match = re.fullmatch(r"(\d+)x([1-9]\d*)", text)
    if not match or int(match[1]) < 2:
        raise ValueError(
            f"layout {text!r}: expected at least 2 hosts and the ranks on each, such as 2x4"
        )
    return int(match[1]), int(match[2])


def select(grids: Iterable[Grid]) -> dict[Case, list[str]]:
    """Return the specs of each case. Grids that share a case share its plain steps."""
    cases: dict[Case, list[str]] = {}
    for grid in grids:
        for kind, link, (hosts, per_host), model, dtype, batches, compute in itertools.product(
            grid.kinds,
            grid.links,
            map(parse_layout, grid.layouts),
            grid.models,
            grid.dtypes,
            grid.micro_batches,
            grid.compute,
        ):
            accumulated = batches if dtype == REAL_AUTOCAST else 1
            case = Case(kind, link, hosts * per_host, model, dtype, accumulated, per_host, compute)
            case = replace(case, elements=grid.elements, baseline=grid.baseline)
            for spec in grid.specs:
                if kind in TORCH_SPECS.get(spec, [kind]) and spec not in cases.get(case, []):
                    cases.setdefault(case, []).append(spec)
    return cases
