"""Broken reference bodies: references, fields, sections, checks, archives (format.md 12, 12.1)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import xxhash
from reference import build_delta as db
from reference import build_lossy as lb
from reference import builder as b
from reference.build_delta import DeltaBody, Law, Pair
from reference.builder import Chunk, TensorBody

from .common import SHORT, Case, plain

OLD = b"".join(map(b.u16, (0x3F80, 0x3F80, 0x0000, 0x8000, 0xBF80, 0x3C00)))
NEW = b"".join(map(b.u16, (0x3F81, 0x3F80, 0x0000, 0x0000, 0xBF83, 0x3C00)))
LAWS = (Law(rest_bits=db.NO_REST), Law([(1, 0), (0, 1)]))

# Files beside the frames: references, right ones and wrong ones.
RIGHT, OTHER, CUT, LONG = (f"delta_{name}.bin" for name in ("right", "other", "cut", "long"))
REFERENCES = {RIGHT: OLD, OTHER: OLD[:-1] + b"\x3d", CUT: OLD[:-2], LONG: OLD + OLD[-2:]}

# Where fields stand in the payload of `tensor`.
CHANGED, RESULT_HASH, CHUNK_ELEMENTS, CLASSES = 12, 13, 21, 22


def pair() -> Pair:
    """Steps 1, 0, 0, 1, -3 and 0 of bf16, in two chunks."""
    return Pair(b.BF16, OLD, NEW, LAWS, low=120, step=2, chunk_elements=3)


def same() -> Pair:
    return replace(pair(), new=OLD)


def case(name: str, frame: bytes, kinds: str, word: str, rule: str, reference: str = RIGHT) -> Case:
    return Case(f"delta_{name}", frame, kinds, word, rule, reference or None)


def reference_cases() -> Iterator[Case]:
    good = pair().body()
    frame = good.frame()
    yield case("right", frame, "accepted", "", "section 12")
    yield case("none_changed", same().body().frame(), "accepted", "", "changed may be 0")
    kinds = "corrupt unsupported"
    rule = "without delta they are refused"
    yield case("without_the_flag", good.frame(flags=0), kinds, "", rule)
    yield case("with_another_flag", good.frame(flags=lb.LOSSY), kinds, "", rule)
    both = good.frame(flags=db.DELTA | lb.LOSSY)
    yield case("with_lossy", both, "accepted", "", "lossy and delta may both be set")
    wrong, word = "invalid_argument", "reference"
    yield case("reference_absent", frame, wrong, word, "the reference must be given", "")
    none = same().body().frame()
    yield case("reference_absent_of_none_changed", none, wrong, word, "it must be given", "")
    for name, file in (("other", OTHER), ("cut", CUT), ("long", LONG)):
        yield case(f"reference_{name}", frame, wrong, word, "of the same dtype and dims", file)
    hashed = replace(pair(), reference_hash=xxhash.xxh3_64_intdigest(OLD[:-2])).body().frame()
    yield case("reference_cut_of_its_hash", hashed, wrong, word, "of the same dims", CUT)
    yield case("reference_other_of_none_changed", none, wrong, word, "its hash is compared", OTHER)
    broken = good.with_chunks([Chunk(b.CODED, b"\xff" * 9)] * 2).frame()
    rule = "its hash is compared before anything is written"
    yield case("reference_other_of_broken_chunks", broken, wrong, word, rule, OTHER)
    yield case("broken_chunks", broken, "corrupt", "", "chunks are sound")
    empty = TensorBody(b.tensor_head(b.BF16, (0,)))
    rule = "n = 0 has the sections of section 2"
    yield case("of_no_elements", b.frame(empty.body(), db.DELTA), "accepted", "", rule, "")
    checked = b.frame(empty.with_sections({db.CHECK: bytes(16)}).body(), db.DELTA)
    yield case("check_of_no_elements", checked, "unsupported", "section", rule, "")
    inner = pair().body().body(in_archive=True)
    tensor = lb.lossy_tensor(b.BF16, (6,), lb.ALL, lb.FLOAT, lb.float_rule(b.BF16))
    nested = lb.LossyBody(tensor, {lb.VALUES: b"\1" + inner}).frame(lb.LOSSY | db.DELTA)
    yield case("nested", nested, kinds, "", "a packed array holds a body of section 2")


def tensor_cases() -> Iterator[Case]:
    good = pair().body()

    def fields(**changes: Any) -> bytes:
        """The chunks stay as they are."""
        return replace(good, tensor=replace(pair(), **changes).tensor()).frame()

    for name, end in (
        ("reference_hash", CHANGED - 1),
        ("changed", CHANGED),
        ("result_hash", CHUNK_ELEMENTS - 1),
        ("classes", CLASSES),
        ("laws", len(good.tensor) - 1),
    ):
        cut = replace(good, tensor=good.tensor[:end]).frame()
        yield case(f"{name}_cut", cut, SHORT, "", "tensor is complete")
    left_over = replace(good, tensor=good.tensor + b"\0").frame()
    yield case("laws_left_over", left_over, "corrupt", "laws", "nothing is left over in tensor")
    third = replace(pair(), laws=(*LAWS, None))  # its laws are of 41 bits
    laws = b.bitstream([*db.laws_bits(third.laws), (1, 1)])
    more = replace(good, tensor=third.tensor(laws)).frame()
    yield case("laws_padding", more, "corrupt", "laws", "unused bits are 0")
    rule = "there are laws for all classes"
    yield case("laws_too_few", fields(classes=3), SHORT, "laws", rule)
    yield case("laws_too_many", fields(classes=1), "corrupt", "laws", rule)
    for count in (2, 4):
        rule = "changed is how many elements did"
        yield case(f"changed_{count}", fields(changed=count), "corrupt", "changed", rule)
    for name, count in (("above_n", 7), ("huge", 2**62)):
        yield case(f"changed_{name}", fields(changed=count), "corrupt", "changed", "0 to n")
    goes_on = same().body()
    goes_on.tensor += good.tensor[RESULT_HASH:]
    rule = "nothing follows when changed = 0"
    yield case("none_changed_goes_on", goes_on.frame(), "corrupt", "tensor", rule)
    rule = "the result's hash is right"
    yield case("result_hash", fields(result_hash=1), "corrupt", "result_hash", rule)
    for size in (0, 65537):
        frame, rule = fields(chunk_elements=size), "chunk_elements is 1 to 65536"
        yield case(f"chunk_elements_{size}", frame, "corrupt", "chunk_elements", rule)
    yield case("classes_0", fields(classes=0), "corrupt", "classes", "classes is 1 to 16")
    for count, kinds in ((16, "accepted"), (17, "corrupt")):
        word = "" if kinds == "accepted" else "classes"
        frame = replace(pair(), laws=[Law()] * count, low=119, step=0).body().frame()
        yield case(f"classes_{count}", frame, kinds, word, "classes is 1 to 16")
    yield from class_cases()
    twice = good.tensor[:CHANGED] + b"\x83\0" + good.tensor[RESULT_HASH:]
    frame = replace(good, tensor=twice).frame()
    yield case("changed_not_shortest", frame, "corrupt", "changed", "a varint's shortest form")
    huge = replace(good, tensor=replace(pair(), shape=(2**30,)).tensor()).frame()
    yield case("over_budget", huge, "limit", "", "the output budget comes first")


def class_cases() -> Iterator[Case]:
    """Of one class, so that nothing but the field is wrong."""
    one = replace(pair(), laws=LAWS[1:])
    for name, low, step, kinds in (
        ("low_2047", 2047, 0, "accepted"),
        ("low_2048", 2048, 0, "corrupt"),
        ("step_4", 0, 4, "accepted"),
        ("step_5", 0, 5, "corrupt"),
    ):
        word = "" if kinds == "accepted" else name.split("_")[0]
        frame = replace(one, low=low, step=step).body().frame()
        yield case(name, frame, kinds, word, "low is below 2^11, step at most 4")


def section_cases() -> Iterator[Case]:
    good, nothing = pair().body(), same().body()
    chunks = {b.INDEX: "index", b.CHUNKS: "chunks"}
    for section_id, name in chunks.items():
        frame = good.without(section_id).frame()
        yield case(f"without_{name}", frame, SHORT, name, f"{name} is there")
        extra = nothing.with_sections({section_id: b""}).frame()
        rule = f"without changes there is no {name}"
        yield case(f"{name}_of_none_changed", extra, "corrupt", name, rule)
    without = b.frame(good.body()[2 + len(good.tensor) :], db.DELTA)
    yield case("without_tensor", without, SHORT + " unsupported", "", "tensor is there")
    for section_id in (b.TABLES, b.TRAILER, lb.VALUES, b.TENSORS, 60):
        frame = good.with_sections({section_id: b""}).frame()
        rule = "each body knows only its own ids"
        yield case(f"section_{section_id}", frame, "unsupported", "section", rule)
    optional = good.with_sections({200: b"any bytes"}).frame()
    yield case("optional_section", optional, "accepted", "", "an unknown id is skipped")
    exact = b.frame(plain().with_sections({db.CHECK: bytes(16)}).body(), db.DELTA)
    rule = "each body knows only its own ids"
    yield case("check_of_exact_body", exact, "unsupported", "section", rule)


def index_cases() -> Iterator[Case]:
    good = pair().body()

    def kinds(*numbers: int) -> bytes:
        return pair().body(numbers).frame()

    def entries(payload: bytes) -> bytes:
        return good.with_sections({b.INDEX: payload}).frame()

    index = good.sections[b.INDEX]
    first, second = pair().chunk(0), pair().chunk(1)

    def with_first(chunk: Chunk) -> bytes:
        return good.with_chunks([chunk, second]).frame()

    yield case("stored_right", kinds(b.STORED, b.CODED), "accepted", "", "kind 3")
    last = replace(pair(), new=NEW[:6] + OLD[6:])
    yield case(
        "unchanged_right", last.body([b.CODED, db.UNCHANGED]).frame(), "accepted", "", "kind 2"
    )
    rule = "changed is how many elements did"
    yield case("unchanged_wrong", kinds(b.CODED, db.UNCHANGED), "corrupt", "changed", rule)
    long = last.body().with_chunks([first, Chunk(db.UNCHANGED, OLD[:2])]).frame()
    yield case("unchanged_of_2_bytes", long, "corrupt", "", "kind 2 has length 0")
    rule = "a stored chunk is its elements"
    yield case("stored_cut", with_first(Chunk(b.STORED, NEW[:5])), SHORT, "", rule)
    yield case("stored_long", with_first(Chunk(b.STORED, NEW[:7])), "corrupt", "", rule)
    yield case("stored_empty", with_first(Chunk(b.STORED)), SHORT, "", rule)
    mapped = with_first(Chunk(b.ZERO_MAP, first.data))
    yield case("zero_map", mapped, "corrupt", "", "kind 1 is refused")
    table = with_first(Chunk(b.CODED, first.data, table=1))
    yield case("index_table", table, "corrupt", "index", "the table index is 0")
    reserved = entries(bytes([index[0] | 4]) + index[1:])
    yield case("index_reserved_bits", reserved, "corrupt", "index", "info bits 2-3 are 0")
    yield case("index_too_few_entries", entries(index[:2]), SHORT, "index", "an entry a chunk")
    many = entries(index + bytes([db.UNCHANGED, 0]))
    yield case("index_too_many_entries", many, "corrupt", "index", "an entry a chunk")
    long = entries(index[:3] + bytes([index[3] + 1]))
    yield case("index_lengths_too_large", long, SHORT, "", "lengths sum up")
    behind = good.with_sections({b.CHUNKS: good.sections[b.CHUNKS] + b"\0"}).frame()
    yield case("index_lengths_too_small", behind, "corrupt", "", "lengths sum up")


def check_cases() -> Iterator[Case]:
    good, checked = pair().body(), pair().body(checksums=True)

    def with_check(body: DeltaBody, payload: bytes) -> bytes:
        return body.with_sections({db.CHECK: payload}).frame()

    frame = checked.frame()
    digest = frame[-16:-8]
    yield case("checked_right", frame, "accepted", "", "check")
    none = same().body(checksums=True).frame()
    yield case("checked_none_changed", none, "accepted", "", "check, and changed may be 0")
    flipped = bytearray(frame)
    flipped[-20] ^= 1
    yield case("check_wrong", bytes(flipped), "corrupt", "check", "it covers the chunks")
    lie = replace(checked, tensor=replace(pair(), reference_hash=1).tensor())
    other = with_check(lie, digest + bytes(8))
    rule = "it covers reference_hash"
    yield case("check_of_reference_hash", other, "corrupt invalid_argument", "", rule)
    padded = with_check(checked, digest + b"\1" + bytes(7))
    yield case("check_padding", padded, "corrupt", "check", "the padding is zero")
    for size in (0, 8, 15, 17):
        kinds = "corrupt" if size > 16 else SHORT
        frame = with_check(good, bytes(size))
        yield case(f"check_of_{size}_bytes", frame, kinds, "check", "16 bytes in a frame")
    frame = with_check(good, b"\1" + bytes(15))
    yield case("check_without_checksums", frame, "corrupt", "check", "it is 0 without checksums")
    absent = b.frame(good.body(in_archive=True), db.DELTA)
    yield case("check_absent", absent, SHORT, "check", "it is there")
    yield from archive_cases(good, checked)


def archive_cases(good: DeltaBody, checked: DeltaBody) -> Iterator[Case]:
    def archive(body: bytes, checksums: bool, flags: int = db.DELTA) -> bytes:
        exact = replace(plain(), checksums=checksums).archive_body()
        sections = b.archive_sections([(b"delta", body), (b"exact", exact)])
        return b.archive_frame(sections, checksums, flags=flags)

    def named(name: str, frame: bytes, kinds: str, word: str, rule: str = "an archive") -> Case:
        return Case(f"delta_archive_{name}", frame, kinds, word, rule, {"delta": RIGHT})

    right = checked.body(in_archive=True)
    without = good.body(in_archive=True)
    wrong = right[:-1] + bytes([right[-1] ^ 1])
    rule = "check in an archive"
    yield named("right", archive(right, True), "accepted", "")
    yield named("no_checksums", archive(without, False), "accepted", "")
    yield named("wrong", archive(wrong, True), "corrupt", "check", rule)
    yield named("check_absent", archive(without, True), SHORT, "check", rule)
    yield named("check_superfluous", archive(right, False), "corrupt", "check", rule)
    padded = checked.with_sections({db.CHECK: right[-8:] + bytes(8)}).body(in_archive=True)
    yield named("check_padded", archive(padded, True), "corrupt", "check", rule)
    rule = "without delta they are refused"
    yield named(
        "without_the_flag", archive(without, False, flags=0), "corrupt unsupported", "", rule
    )
    for name, reference in (
        ("reference_absent", None),
        ("reference_of_the_other", {"exact": RIGHT}),
        ("reference_wrong", {"delta": OTHER}),
    ):
        frame, rule = archive(right, True), "each body has its reference"
        kinds = "invalid_argument"
        yield Case(f"delta_archive_{name}", frame, kinds, "reference", rule, reference)
