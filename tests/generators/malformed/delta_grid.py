"""Broken reference bodies whose steps are counted on a grid (format.md 12.6)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from reference import builder as b
from reference.build_delta import Law, Pair

from .common import Case
from .delta import OLD, case

# Points are multiples of 1/4, that is 2^(132 - 127 - 7). 1, 1, +0, -0, -1 and 2^-7 become:
GRID = 132
STEPS = (1, 0, -1, -2, 3, -1)
NEW = b"".join(map(b.u16, (0x3FA0, 0x3F80, 0x8000, 0xBF00, 0xBE80, 0x0000)))
# That many lie from +0.0 on, up to the last NaN.
HALF = 2**15 - ((GRID - 1) << 7)


def pair() -> Pair:
    laws = (Law([(0, 1), (1, 0)], 1),)
    return Pair(b.BF16, OLD, NEW, laws, grid=GRID, grid_steps=STEPS)


def grid_cases() -> Iterator[Case]:
    good = pair()
    frame = good.body(checksums=True).frame()
    yield case("grid_right", frame, "accepted", "", "12.6")
    without = good.body().frame(flags=0)
    yield case("grid_without_the_flag", without, "corrupt unsupported", "", "delta is set")
    none = replace(good, new=OLD, grid_steps=(0,) * 6).body().frame()
    yield case("grid_none_changed", none, "accepted", "", "nothing follows when changed = 0")
    rule = "grid is 2 to 2^E - 2"
    for grid in (0, 1, 255, 2**20):
        frame = replace(good, grid=grid).body().frame()
        yield case(f"grid_{grid}", frame, "corrupt", "grid", rule)
    stored = good.body([b.STORED]).frame()
    yield case("grid_stored", stored, "accepted", "", "elements of stored chunks may be any")
    body = good.body()
    for name, dtype in (("integers", b.U16), ("f8", 6)):
        frame = replace(body, tensor=bytes([dtype]) + body.tensor[1:]).frame()
        yield case(f"grid_of_{name}", frame, "corrupt unsupported", "", "floats only")
    yield from step_cases(good)


def step_cases(good: Pair) -> Iterator[Case]:
    def stepped(name: str, step: int, first: int, kinds: str, rule: str, **changes: int) -> Case:
        """A law that has room for any step; the first element moves alone."""
        new = b.u16(first) + OLD[2:]
        steps = (step, 0, 0, 0, 0, 0)
        lone = replace(good, new=new, laws=(Law(rest_bits=12),), grid_steps=steps, **changes)
        word = "" if kinds == "accepted" else "changed"
        return case(f"grid_{name}", lone.body().frame(), kinds, word, rule)

    rule = "behind the last point the first follows"
    number = HALF + 4  # of the first element, 1: four quarters
    yield stepped("step_to_the_last", 2 * HALF - 1 - number, 0x7FFF, "accepted", rule)
    yield stepped("step_past_the_last", 2 * HALF - number, 0xFFFF, "accepted", rule)
    yield stepped("step_before_the_first", -number - 1, 0x7FFF, "accepted", rule)
    rule = "changed is how many elements did"
    yield stepped("step_all_around", 2 * HALF, 0x3F80, "corrupt", rule)
