"""Broken chunks of reference bodies: laws, run codes, rests (format.md 12.3 to 12.5)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from reference import build_delta as db
from reference import builder as b
from reference.build_delta import Bits, Law, Pair
from reference.builder import Chunk

from .common import SHORT, Case

OCTETS = "delta_octets.bin"
REFERENCES = {OCTETS: bytes([100] * 8)}
OLD = REFERENCES[OCTETS]


def moved(*steps: int) -> bytes:
    return bytes((100 + step) % 256 for step in [*steps, *[0] * (8 - len(steps))])


def frame(
    new: bytes, bits: Bits, laws: Sequence[Law | None] = (Law(),), behind: bytes = b""
) -> bytes:
    """u8 elements of 100 that become `new`, in one chunk of these bits."""
    data = b.bitstream(bits) + behind
    return Pair(b.U8, OLD, new, laws).body().with_chunks([Chunk(b.CODED, data)]).frame()


def case(name: str, octets: bytes, kinds: str, word: str, rule: str) -> Case:
    return Case(f"delta_{name}", octets, kinds, word, rule, OCTETS)


def chunk_cases() -> Iterator[Case]:
    yield from run_cases()
    yield from rest_cases()
    yield from size_cases()
    new = moved(1)
    bits = Pair(b.U8, OLD, new).chunk_bits()  # 0, then 7 bits 1; the sign; a rest of 0: 10 bits
    yield case("chunk_right", frame(new, bits), "accepted", "", "a chunk")
    yield case("chunk_cut", frame(new, bits[:4]), SHORT, "", "a chunk is complete")
    yield case("chunk_empty", frame(new, []), SHORT, "", "a chunk is complete")
    yield case("chunk_padding", frame(new, [*bits, (1, 1)]), "corrupt", "", "unused bits are 0")
    left_over = frame(new, bits, behind=b"\0")
    yield case("chunk_left_over", left_over, "corrupt", "", "nothing is left over in a chunk")
    rule = "a class without changes takes no bits"
    none = frame(new, bits, [None])
    yield case("class_without_changes", none, "corrupt", "", rule)
    unused = frame(new, bits, [Law(), Law(), None])
    yield case("class_without_elements", unused, "accepted", "", "classes may have no elements")


def run_cases() -> Iterator[Case]:
    one = [(0, 1), (0, 1)]  # of element 0: the sign, a rest of 0 with r = 0
    for name, low, rare, new, bits in (
        ("to_the_last", 2, 1, moved(0, 0, 0, 0, 0, 0, 0, 1), [(1, 1), (0, 1), (3, 2)]),
        ("of_the_others", 3, 0, moved(1, 0, 0, 0, 0, 0, 0, 0), [(0, 1), (1, 3)] + [(0, 4)] * 6),
        ("b_31", 31, 1, moved(1), [(0, 1), (0, 31), (1, 1)]),
    ):
        right = frame(new, [*bits, *one], [Law([(low, rare)])])
        yield case(f"run_{name}", right, "accepted", "", "distances of flags")
    rule = "a distance is less than the flags left"
    for name, low, bits in (
        ("at_the_end", 3, [(0, 1), (0, 3), (0, 1), (7, 3)]),  # 7 flags left, 7 not rare
        ("beyond_the_end", 4, [(0, 1), (15, 4)]),
        ("b_31", 31, [(0, 1), (2**31 - 1, 31)]),
    ):
        wrong = frame(moved(1), [*bits, *one, *one], [Law([(low, 1)])])
        yield case(f"distance_{name}", wrong, "corrupt", "", rule)
    goes_on = frame(moved(*[1] * 8), [(0, 1)] * 8 + [(1, 1)] + [(0, 1)] * 16, [Law([(0, 1)])])
    yield case("run_goes_on", goes_on, "corrupt", "", "with no flags left nothing is written")
    rule = "a question is asked of those that were answered by yes"
    law = Law([(0, 1), (0, 1)], db.NO_REST)
    bits = Pair(b.U8, OLD, moved(2, 1), [law]).chunk_bits()
    yield case("question_right", frame(moved(2, 1), bits, [law]), "accepted", "", rule)
    deep = Law([(1, 0)] * 16, 2)
    bits = Pair(b.U8, OLD, moved(2, -16, 17, 60), [deep]).chunk_bits()
    right = frame(moved(2, -16, 17, 60), bits, [deep])
    yield case("question_15_right", right, "accepted", "", "D is at most 15")
    asked = [*db.run_bits([1, 1] + [0] * 6, 0, 1), *db.run_bits([1, 0] + [0] * 6, 0, 1), (0, 2)]
    yield case("question_of_all", frame(moved(2, 1), asked, [law]), "corrupt", "", rule)


def one_rest(rest: Bits, negative: int = 0) -> Bits:
    """Element 0 changes, has this sign and this rest."""
    return [*db.run_bits([1] + [0] * 7, 0, 1), (negative, 1), *rest]


def rest_cases() -> Iterator[Case]:
    escape = one_rest(db.escape_bits(30, 8))
    yield case("rest_escaped", frame(moved(31), escape), "accepted", "", "24 ones and B bits")
    yield case(
        "rest_of_23_ones", frame(moved(24), one_rest([db.ones(23), (0, 1)])), "accepted", "", "u"
    )
    rule = "B bits follow 24 ones"
    short = one_rest([db.ones(24), (30, 5)])
    yield case("rest_cut", frame(moved(31), short), SHORT, "", rule)
    wide = Law(rest_bits=62)
    right = frame(moved(31), one_rest([(0, 1), (30, 62)]), [wide])
    yield case("rest_r_62", right, "accepted", "", "r is 0 to 62")
    rule = "sizes are at most 2^(B-1)"
    high = one_rest([(0, 1), (2**62 - 1, 62)])
    yield case("rest_r_62_all_ones", frame(moved(31), high, [wide]), "corrupt", "", rule)
    high = one_rest([db.ones(23), (0, 1), (2**62 - 1, 62)])
    yield case("rest_r_62_beyond_64_bits", frame(moved(31), high, [wide]), "corrupt", "", rule)
    rule = "with r = 63 there is no rest"
    none = frame(moved(1), one_rest([]), [Law(rest_bits=db.NO_REST)])
    yield case("no_rest_right", none, "accepted", "", rule)
    extra = frame(moved(1), one_rest([db.ones(8)]), [Law(rest_bits=db.NO_REST)])
    yield case("no_rest_goes_on", extra, "corrupt", "", rule)
    wrong = frame(moved(5), one_rest([]), [Law(rest_bits=db.NO_REST)])
    yield case("no_rest_of_size_5", wrong, "corrupt", "", "the result's hash is right")


def size_cases() -> Iterator[Case]:
    """Of u8: sizes to 127 up and to 128 down."""

    def of_size(size: int, negative: int, new: bytes) -> bytes:
        return frame(new, one_rest(db.escape_bits(size - 1, 8), negative))

    rule = "sizes are at most 2^(B-1), that one with a negative sign"
    yield case("size_127", of_size(127, 0, moved(127)), "accepted", "", rule)
    yield case("size_minus_128", of_size(128, 1, moved(-128)), "accepted", "", rule)
    yield case("size_128", of_size(128, 0, moved(128)), "corrupt", "", rule)
    yield case("size_129", of_size(129, 0, moved(129)), "corrupt", "", rule)
    yield case("size_minus_129", of_size(129, 1, moved(-129)), "corrupt", "", rule)
    yield case("size_256", of_size(256, 0, moved(1)), "corrupt", "", rule)
