"""The reference decoder on reference bodies put together by hand (format.md 12)."""

from __future__ import annotations

import struct
import time

import numpy as np
import pytest
import xxhash
from reference import build_delta as db
from reference import builder as b
from reference import decoder, wire
from reference.build_delta import Law, Pair

E4M3, E5M2, I8, I64, U64, BOOL = 5, 6, 7, 13, 14, 15
DTYPES = {number: name for number, (name, _) in decoder.DTYPES.items()}
each_dtype = pytest.mark.parametrize("dtype", DTYPES, ids=DTYPES.get)


def words(*values: int) -> bytes:
    return struct.pack(f"<{len(values)}H", *values)


def elements(dtype: int, *values: int) -> bytes:
    return b"".join(value.to_bytes(db.ITEM_BYTES[dtype], "little") for value in values)


def restored(pair: Pair, kinds: list[int] | None = None, checksums: bool = False) -> bytes:
    return decoder.decode(pair.body(kinds, checksums).frame(), reference=pair.old)[2]


def refused(frame: bytes, reference: bytes | None) -> str:
    """The kind."""
    with pytest.raises(wire.FormatError) as caught:
        decoder.decode(frame, reference=reference)
    return caught.value.kind


OLD = words(0x3F80, 0x3F80, 0x0000, 0x8000, 0xBF80, 0x3C00)
NEW = words(0x3F81, 0x3F80, 0x0000, 0x0000, 0xBF83, 0x3C00)


def small_frame() -> bytes:
    """1, 1, +0, -0, -1 and 2^-7, and how they change: steps 1, 0, 0, 1, -3 and 0.

    Keys are 127, 127, 0, 0, 127, 120; less 120 and >> 2 they make the classes 1, 1, 0, 0, 1, 0.
    Laws, bits in order: 1 0000 (00000 1) 111111 | 1 1000 (10000 0) (00000 1) 000000.
    Class 0, flags 0 1 0, the 1 rare, b = 0: 10, then 1 for the last; the sign 0; no rest.
    Class 1, flags 1 0 1, the 0 rare, b = 1: 0 1, then 1 for the last. Sizes 1 and 3, over 1: 0 1,
    the 1 rare, b = 0: 10, and none are left. Signs 0 1. Of size 3 the rest 3 - 1 - 1 = 1: 1 0.
    """
    head = (
        b"GRDW"
        b"\0\1"  # version 0.1
        b"\x11\0"  # flags: checksums, delta
        b"\x3a"  # body_bytes
        b"\1\x1e"  # section tensor, 30 bytes
        b"\2\1\6\4"  # bf16, ndim 1, dims 6, pipeline 4
        + struct.pack("<QBQ", xxhash.xxh3_64_intdigest(OLD), 3, xxhash.xxh3_64_intdigest(NEW))
        + b"\6\2\x78\2"  # chunk_elements, classes, low 120, step 2
        b"\x01\xfc\x47\x00\x02"  # laws
        b"\7\2\0\2"  # section index: coded, 2 bytes
        b"\x08\2"  # section chunks:
        b"\xe5\x0c"  # 10 1 0 | 01 1 10 01 10
    )
    return head + b"\x0d\x10" + struct.pack("<Q", xxhash.xxh3_64_intdigest(head)) + bytes(8)


def test_a_small_frame_byte_by_byte() -> None:
    frame = small_frame()
    assert decoder.decode(frame, reference=OLD) == ("bf16", (6,), NEW)
    laws = [Law(rest_bits=db.NO_REST), Law([(1, 0), (0, 1)])]
    pair = Pair(b.BF16, OLD, NEW, laws, low=120, step=2, chunk_elements=6)
    assert pair.steps() == [1, 0, 0, 1, -3, 0]
    assert pair.classes_of() == [1, 1, 0, 0, 1, 0]
    assert pair.body(checksums=True).frame() == frame


def test_every_flipped_bit_and_every_prefix_is_refused() -> None:
    frame = small_frame()
    for bit in range(8 * len(frame)):
        flipped = bytearray(frame)
        flipped[bit // 8] ^= 1 << bit % 8
        refused(bytes(flipped), OLD)
    for length in range(len(frame)):
        assert refused(frame[:length], OLD) == "truncated"


def test_the_reference_must_be_there_and_be_right() -> None:
    frame = small_frame()
    for wrong in (None, b"", NEW, OLD[:-2], OLD + OLD[:2]):
        assert refused(frame, wrong) == "invalid_argument"
    same = Pair(b.BF16, OLD, OLD).body().frame()
    assert refused(same, None) == refused(same, NEW) == "invalid_argument"


def test_a_wrong_reference_is_told_before_a_broken_chunk() -> None:
    pair = Pair(b.BF16, OLD, NEW)
    broken = pair.body().with_chunks([b.Chunk(b.CODED, b"\xff" * 9)]).frame()
    assert refused(broken, NEW) == "invalid_argument"
    assert refused(broken, OLD) == "corrupt"


def test_the_flag_is_needed() -> None:
    assert refused(Pair(b.BF16, OLD, NEW).body().frame(flags=0), OLD) == "corrupt"
    assert refused(Pair(b.BF16, OLD, NEW).body().frame(flags=8), OLD) == "corrupt"


# Round trips


def moved(dtype: int, count: int, seed: int) -> Pair:
    """Any bits, most of which change by small steps and some by large ones; laws of all sorts."""
    random = np.random.default_rng(seed)
    bits = 8 * db.ITEM_BYTES[dtype]
    old = [int.from_bytes(random.bytes(8), "little") % 2**bits for _ in range(count)]
    reaches = random.choice([0.0, 2.0, 5.0, 40.0, 2.0 ** (bits - 1)], count)
    changes = (random.uniform(-1, 1, count) * reaches).tolist()
    new = [(value + int(change)) % 2**bits for value, change in zip(old, changes, strict=True)]
    laws = [random_law(random, bits) for _ in range(1 + seed % 16)]
    exponent_bits = db.FLOATS.get(dtype, (4, 0))[0]
    low, step = int(random.integers(2**exponent_bits)), int(random.integers(5))
    return Pair(dtype, elements(dtype, *old), elements(dtype, *new), laws, low, step, 100)


def random_law(random: np.random.Generator, bits: int) -> Law:
    questions = [
        (int(random.integers(6)), int(random.integers(2))) for _ in range(random.integers(1, 17))
    ]
    return Law(questions, int(random.choice([0, 1, 5, bits - 2, 62])))


@pytest.mark.slow
@each_dtype
@pytest.mark.parametrize("seed", range(8))
def test_any_bits_come_back(dtype: int, seed: int) -> None:
    pair = moved(dtype, 250, 100 * dtype + seed)
    assert restored(pair, checksums=bool(seed & 1)) == pair.new


@each_dtype
def test_the_largest_steps_come_back(dtype: int) -> None:
    half = 2 ** (8 * db.ITEM_BYTES[dtype] - 1)
    orders = [(0, half), (half, 0), (half + 1, half), (1, half), (0, half - 1), (7, half + 8)]
    pair = Pair(dtype, b"", b"")
    old, new = ([pair.order(o[i]) for o in orders] for i in range(2))  # undoes itself
    pair.old, pair.new = elements(dtype, *old), elements(dtype, *new)
    assert pair.steps() == [-half, -half, -1, half - 1, half - 1, 1 - half]
    for depth in (0, 3, 15):
        for rest_bits in (0, 8 * db.ITEM_BYTES[dtype] - 2, 62):
            pair.laws = [Law([(1, 1)] * (depth + 1), rest_bits)]
            assert restored(pair) == pair.new


@pytest.mark.parametrize(
    ("dtype", "old", "new", "step"),
    [
        (b.BF16, 0x8000, 0x0000, 1),  # -0 and +0 are neighbours
        (b.BF16, 0x8001, 0x0001, 3),
        (b.F16, 0x7C00, 0x7E01, 0x201),  # infinity to a NaN
        (b.F32, 0xFFC00001, 0xFFC00002, -1),  # NaN payloads
        (b.F64, 0xBFF0000000000000, 0xBFEFFFFFFFFFFFFF, 1),  # -1 to the next above
        (E4M3, 0x7F, 0xFF, 1),  # the largest order and the smallest are neighbours, too
        (E5M2, 0xFF, 0x7F, -1),
        (I8, 0xFF, 0x01, 2),
        (U64, 2**64 - 1, 0, 1),
        (BOOL, 0, 1, 1),
        (BOOL, 1, 2, 1),  # its bytes are kept as they are
    ],
)
def test_steps_are_those_of_orders(dtype: int, old: int, new: int, step: int) -> None:
    pair = Pair(dtype, elements(dtype, old), elements(dtype, new))
    assert pair.steps() == [step]
    assert restored(pair) == pair.new


@pytest.mark.parametrize(
    ("dtype", "old", "key"),
    [
        (b.F32, 0xBF800000, 127),
        (b.BF16, 0xFFFF, 255),
        (b.F16, 0x3C00, 15),
        (b.F64, 0x7FF0000000000000, 2047),
        (E4M3, 0xB8, 7),
        (E5M2, 0xBC, 15),
        (I8, 0x78, 0),
        (BOOL, 0x78, 0),
    ],
)
def test_keys_are_exponents_of_the_reference(dtype: int, old: int, key: int) -> None:
    """Two classes, of which only that of the key has a law."""
    octets = elements(dtype, old), elements(dtype, old ^ 1)
    for low, own in ((max(key - 1, 0), 1 if key else 0), (key, 0)):
        laws: list[Law | None] = [None, None]
        laws[own] = Law()
        pair = Pair(dtype, *octets, laws, low=low)
        assert pair.classes_of() == [own]
        assert restored(pair) == pair.new


@pytest.mark.parametrize("depth", range(16))
@pytest.mark.parametrize("rare", [0, 1])
def test_questions_of_all_depths(depth: int, rare: int) -> None:
    old = bytes([100] * 60)
    new = bytes(100 + (i // 2 if i % 2 else -(i // 2)) for i in range(60))
    law = Law([(j % 3, rare) for j in range(depth + 1)], 1)
    assert restored(Pair(b.U8, old, new, [law])) == new


@pytest.mark.parametrize("depth", [0, 2, 15])
def test_without_a_rest_the_last_question_tells_the_size(depth: int) -> None:
    sizes = [0, depth + 1, -(depth + 1), depth, 0, -1]
    new = bytes(50 + size for size in sizes)
    pair = Pair(b.U8, bytes([50] * 6), new, [Law([(0, 1)] * (depth + 1), db.NO_REST)])
    assert restored(pair) == new


@pytest.mark.parametrize("rest_bits", [0, 1, 3, 10])
def test_rests_of_24_ones_are_written_whole(rest_bits: int) -> None:
    boundary = 24 << rest_bits
    values = [boundary - 1, boundary, boundary + 1]
    assert db.rest_bits(boundary - 1, rest_bits, 16)[1] == (0, 1)
    assert db.rest_bits(boundary, rest_bits, 16) == [(2**24 - 1, 24), (boundary, 16)]
    new = words(*(value + 1 for value in values))
    assert restored(Pair(b.U16, bytes(6), new, [Law(rest_bits=rest_bits)])) == new


def test_runs_that_are_longer_than_what_is_left() -> None:
    for changed in (0, 1, 5, 63, 64):
        new = bytes(63 - 1 - i == changed or i % 9 == 8 for i in range(63))
        for low in (0, 2, 6, 7, 31):
            for rare in (0, 1):
                pair = Pair(b.U8, bytes(63), new, [Law([(low, rare)])])
                assert restored(pair) == new


# Chunks and bodies


def test_chunks_of_all_kinds() -> None:
    old = words(*range(100, 113))
    new = words(101, 100, *range(102, 108), 1, 2, 3, 4, 115)
    pair = Pair(b.U16, old, new, chunk_elements=4)
    kinds = [b.CODED, db.UNCHANGED, b.STORED, b.CODED]
    assert pair.count() == 7
    assert restored(pair, kinds) == restored(pair) == new
    assert restored(pair, kinds, checksums=True) == new
    assert restored(pair, [b.STORED] * 4) == new


def test_coded_chunks_in_which_nothing_changes() -> None:
    """A class without a law takes no bits, one with a law its question."""
    old, new = bytes(8), bytes([1] + [0] * 7)
    assert restored(Pair(b.U8, old, new, chunk_elements=4), [b.CODED, b.CODED]) == new
    without = Pair(b.U8, old, new, [None, Law()], chunk_elements=4)
    assert without.chunk(1).data == b""
    assert restored(without, [b.STORED, b.CODED]) == new


def test_nothing_changed() -> None:
    pair = Pair(b.BF16, OLD, OLD)
    body = pair.body()
    assert len(body.tensor) == 4 + 8 + 1
    assert body.sections == {}
    assert restored(pair) == restored(pair, checksums=True) == OLD


def test_a_scalar_and_several_dims() -> None:
    scalar = Pair(b.F32, struct.pack("<f", 1), struct.pack("<f", -1), shape=())
    assert decoder.decode(scalar.body().frame(), reference=scalar.old) == ("f32", (), scalar.new)
    matrix = Pair(b.BF16, OLD, NEW, shape=(2, 1, 3))
    frame = matrix.body().frame()
    assert decoder.decode(frame, reference=OLD) == ("bf16", (2, 1, 3), NEW)


def test_a_tensor_without_elements_needs_no_reference() -> None:
    frame = b.frame(b.TensorBody(b.tensor_head(b.BF16, (0,))).body(), db.DELTA)
    assert decoder.decode(frame) == ("bf16", (0,), b"")


@pytest.mark.parametrize("checksums", [False, True])
def test_bodies_of_all_sorts_in_an_archive(checksums: bool) -> None:
    first = Pair(b.BF16, OLD, NEW)
    second = Pair(b.U8, b"abc", b"abc")
    exact = b.TensorBody(
        b.planes_tensor(b.U8, (3,), b"\0"),
        [b.Chunk(b.STORED, b"xyz", decoded=b"xyz")],
        checksums=checksums,
    )
    bodies = [
        (n, p.body(None, checksums).body(in_archive=True))
        for n, p in ((b"a", first), (b"b", second))
    ]
    sections = b.archive_sections([*bodies, (b"c", exact.archive_body())])
    frame = b.archive_frame(sections, checksums, flags=db.DELTA)
    _, _, tensors = decoder.decode_archive(frame, reference={"a": OLD, "b": b"abc"})
    assert [octets for *_, octets in tensors] == [NEW, b"abc", b"xyz"]
    for given in (None, {}, {"a": OLD}, {"a": OLD, "b": b"abd"}):
        with pytest.raises(wire.FormatError, match="invalid_argument"):
            decoder.decode_archive(frame, reference=given)


@pytest.mark.slow
def test_a_large_chunk_takes_a_moment() -> None:
    random = np.random.default_rng(5)
    bits = (random.normal(size=65536) * 0.02).astype(np.float32).view(np.uint32) >> 16
    old = bits.astype("<u2")
    new = old + (random.random(65536) < 0.2) * random.integers(1, 6, 65536).astype("<u2")
    laws = [Law([(2, 1), (0, 1)], 1)] * 8
    pair = Pair(b.BF16, old.tobytes(), new.tobytes(), laws, low=110, step=1)
    frame = pair.body().frame()
    start = time.process_time()
    assert decoder.decode(frame, reference=pair.old)[2] == pair.new
    assert time.process_time() - start < 5


# What a decoder finds out in the end


def test_a_result_that_is_another_is_refused() -> None:
    for lie in (
        Pair(b.BF16, OLD, NEW, result_hash=1),
        Pair(b.BF16, OLD, NEW, changed=2),
        Pair(b.BF16, OLD, NEW, changed=4),
        Pair(b.BF16, OLD, NEW, [None]),
        Pair(b.BF16, OLD, NEW, [Law(rest_bits=db.NO_REST)]),  # the step of -3 becomes -1
    ):
        assert refused(lie.body().frame(), OLD) == "corrupt"
