"""The sections on tensors in memory. Each yields its rows."""

from __future__ import annotations

import math
from collections.abc import Iterator

import gradwire

from bench.sweep import timing
from bench.sweep.context import Baseline, Context, zstd
from bench.sweep.inputs import KB, MB, Array
from bench.sweep.native import Kind, Times
from bench.sweep.rows import Row

#: Fixed costs and thresholds matter for small tensors, so their sizes are closest.
LADDER = (*(KB << k for k in range(8)), 500 * KB, 2 * MB)
SOME_SIZES = (KB, 4 * KB, 16 * KB, 128 * KB, 2 * MB)
DTYPES = ("f32", "bf16", "f16", "f64", "f8_e4m3", "f8_e5m2", "i8", "i32", "bool")
LOSSLESS = (
    *(f"lossless(level={level})" for level in range(4)),
    *("hhuff", "dhuff", "lossless(coder=ans)", "lossless(tables=gennorm)"),
)
#: With these specs, a method needs no other parameter, and compresses from its third step on.
STEP_SPECS = {
    "threshold": "threshold(bound=0.01)",
    "dgc": "dgc(warmup=0,defaults=tuned)",
    "sidco": "sidco(warmup=0,defaults=tuned)",
    "lgc": "lgc(warmup=0,learn=1,defaults=tuned)",
    "adaptive": "adaptive(target_ms=10)",
}
NOT_IN_BUCKETS = ("delta_dnn", "choco", "optimus")


def _both(
    feature: str, data: str, interface: str, x: Array, times: Times, baseline: Baseline
) -> Iterator[Row]:
    for direction, seconds in times._asdict().items():
        yield Row(f"`{feature}` {direction}", data, interface, x.nbytes, seconds, *baseline)


def _lossless(context: Context, data: str, x: Array) -> Iterator[Row]:
    baseline = zstd(x)
    for spec in context.specs(LOSSLESS):
        yield from _both(spec, data, "C++", x, context.native.codec("contexts", spec, x), baseline)


def lossless(context: Context) -> Iterator[Row]:
    for dtype in DTYPES:
        large = (12 * MB, 64 * MB) if dtype in ("f32", "bf16") else ()
        for size in context.sizes(*LADDER, *large):
            yield from _lossless(context, dtype, context.inputs.gradient(size, dtype))


def irregular(context: Context) -> Iterator[Row]:
    for size in context.sizes(4 * KB, 64 * KB, MB):
        for name, x in context.inputs.irregular(size).items():
            yield from _lossless(context, name, x)


def interfaces(context: Context) -> Iterator[Row]:
    kinds: dict[str, Kind] = {"C++ functions": "functions", "C": "c"}
    for size in context.sizes(*SOME_SIZES, 64 * MB):
        x = context.inputs.gradient(size)
        for spec in context.specs(("lossless(level=0)", "hhuff", "lossless")):
            contexts = context.native.codec("contexts", spec, x)
            found = {name: context.native.codec(kind, spec, x) for name, kind in kinds.items()}
            found["Python"] = Times(
                timing.of_call(gradwire.compress, x, method=spec),
                timing.of_call(gradwire.decompress, gradwire.compress(x, method=spec)),
            )
            for interface, times in found.items():
                for direction, own, other in zip(Times._fields, times, contexts, strict=True):
                    feature = f"`{spec}` {direction}"
                    yield Row(feature, "f32", interface, x.nbytes, own, "C++ contexts", other)


def _makes_frames(spec: str, x: Array) -> bool:
    try:
        gradwire.compress_lossy(x[:2], spec)
    except gradwire.ArgumentError:  # It works only between ranks.
        return False
    return True


def lossy(context: Context) -> Iterator[Row]:
    for size in context.sizes(*SOME_SIZES, 64 * MB):
        x = context.inputs.gradient(size)
        baseline = zstd(x)
        names = gradwire.lossy_methods() if size < 64 * MB else ["dgc", "gennorm", "qsgd"]
        specs = [STEP_SPECS[name] if name == "threshold" else name for name in names]
        for spec in context.specs(spec for spec in specs if _makes_frames(spec, x)):
            times = context.native.codec("lossy", spec, x)
            yield from _both(spec, "f32", "C++", x, times, baseline)
            seconds = timing.of_call(gradwire.compress_lossy, x, spec)
            feature = f"`{spec}` encode, with a report"
            yield Row(feature, "f32", "Python", x.nbytes, seconds, "C++, without", times.encode)


def steps(context: Context) -> Iterator[Row]:
    sizes = context.sizes(16 * KB, 500 * KB, 8 * MB, 64 * MB)
    models = [("one matrix", [context.inputs.matrix_shape(size, "f32")]) for size in sizes]
    if context.sizes(8 * MB):
        models += context.inputs.small_tensors().items()
    names = [name for name in gradwire.lossy_methods() if name not in NOT_IN_BUCKETS]
    for model, shapes in models:
        x = context.inputs.gradient(
            shapes[0] if len(shapes) == 1 else (sum(map(math.prod, shapes)),)
        )
        baseline = zstd(x)
        for name in context.specs(names if x.nbytes < 32 * MB else ["dgc", "gennorm", "powersgd"]):
            step = context.native.step(STEP_SPECS.get(name, name), x, shapes)
            yield Row(f"`{name}` step", model, "C++", x.nbytes, step.seconds, *baseline)


def deltas(context: Context) -> Iterator[Row]:
    cases = [
        (dtype, moved, size)
        for dtype in ("bf16", "f32", "f16", "f8_e4m3")
        for moved in (1e-4, 0.01, 0.05, 0.5)
        for size in context.sizes(*SOME_SIZES)
    ]
    cases += [("bf16", moved, size) for moved in (1e-4, 0.05) for size in context.sizes(64 * MB)]
    for dtype, moved, size in cases:
        old, new = context.inputs.versions(size, dtype, moved)
        data, baseline = f"{dtype}, moved by {100 * moved:g}%", zstd(new)
        has_lossy = moved == 0.01 and dtype != "f8_e4m3"
        for name in context.specs(["delta", "delta_dnn"] if has_lossy else ["delta"]):
            times = context.native.codec("delta", "" if name == "delta" else name, new, old)
            yield from _both(name, data, "C++", new, times, baseline)
