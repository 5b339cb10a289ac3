"""Malformed bodies of pipeline `cascade` (format.md 13)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from reference import builder as b
from reference.builder import Chunk, TensorBody

from .common import SHORT, Case, with_section

#: Five symbols with the codes 0, 1, 2, 3, 0, up to the count of deferred symbols.
TIER = (2, 10, 11, 12, 0b00_10_00_00, 0b01_11_00_00)


def body(chunk: Sequence[int], dtype: int = b.U8, n: int = 5, columns: int = 0) -> TensorBody:
    tensor = bytes([dtype, 1]) + b.varint(n) + b"\7" + b.varint(65536) + b.varint(columns)
    return TensorBody(tensor, [Chunk(b.CODED, bytes(chunk))])


def case(name: str, frame: bytes, word: str, rule: str) -> Case:
    """Without a word to expect in the error message, the frame is valid."""
    kinds = SHORT if name.endswith("_cut") else "corrupt" if word else "accepted"
    return Case(f"cascade_{name}", frame, kinds, word, rule)


def stream_cases() -> Iterator[Case]:
    defer_all = [2, 0, 0, 0, 0b11_11_11_00, 0b11_11_00_00, 5]
    for name, stream, word, rule in (
        ("tier_right", [*TIER, 1, 0, 99], "", "mode 2"),
        ("sparse_right", [3, 7, 0, 0b10010, 0, 1, 2], "", "mode 3"),
        ("packed_right", [4, 0x81, 0b10010, 0b00111], "", "mode 4"),
        ("depth_8", [*defer_all * 7, 1, 9], "", "streams nest 8 deep"),
        ("depth_9", [*defer_all * 8, 1, 9], "nested", "streams nest at most 8 deep"),
        ("mode_5", [5, 0], "stream mode", "the mode is 0 to 4"),
        ("stored_cut", [0, 1, 2, 3, 4], "stored symbols", "n bytes"),
        ("tier_cut", list(TIER[:-1]), "codes", "ceil(n / 4) bytes of codes"),
        ("packed_cut", [4, 3, 1], "packed bits", "a bitmap per bit of the mask"),
        ("deferred_low", [*TIER, 0], "deferred", "m counts the codes 3"),
        ("deferred_high", [*TIER, 2, 1, 9], "deferred", "m counts the codes 3"),
        ("deferred_above_n", [*TIER, 6, 1, 9], "deferred", "m counts the codes 3"),
        ("tier_padding", [*TIER[:-1], 0b01_11_01_00, 1, 1, 9], "padding", "unused codes are 0"),
        ("sparse_padding", [3, 7, 0, 0b100001, 1, 9], "padding", "unused bits are 0"),
        ("packed_padding", [4, 1, 0b100000], "padding", "unused bits are 0"),
        ("left_over", [1, 9, 0], "chunk", "the last block ends the chunk"),
    ):
        yield case(name, body([0, *stream]).frame(), word, rule)
    overrun = body([0, 2, 0, 0, 0, *[255] * 512, 1, 1, 9], n=2048)
    yield case("deferred_far_too_low", overrun.frame(), "deferred", "m counts the codes 3")


def block_cases() -> Iterator[Case]:
    for name, made, word, rule in (
        ("zero_block_right", body([4]), "", "flags 4"),
        ("flags_5", body([5], b.F32), "block flags", "flags are 0 to 4"),
        ("map_of_integers", body([1, 1, 0]), "block flags", "zero maps are for floats"),
        ("upper_half_of_bf16", body([2, 1, 0, 1, 0], b.BF16), "block flags", "bit 1 is for f32"),
        ("map_right", body([1, 0, 6, 1, 5, 1, 128, 9, 8, 7, 1, 99], b.BF16, 5, 2), "", "bit 0"),
        ("map_padding", body([1, 0, 32, 1, 0], b.BF16), "padding", "unused bits are 0"),
        ("row_scales_cut", body([0, 1, 5, 9, 8], b.BF16, 5, 2), "row scales", "one per row"),
        ("second_block_cut", body([4], n=16385), "block flags", "blocks have 16384 elements"),
        ("columns_of_integers", body([4], columns=1), "columns", "columns are for floats"),
        ("columns_above_n", body([4], b.BF16, 5, 6), "columns", "at most n"),
        ("columns_65537", body([4], b.BF16, 70000, 65537), "columns", "at most 65536"),
    ):
        yield case(name, made.frame(), word, rule)
    for n in (5, 64):  # the scalar tail and whole vectors
        for name, fraction, exponent in (("exponent", 7, 32), ("fraction", 8, 31)):
            made = body([0, 1, 0, 1, fraction, 1, exponent], b.F16, n)
            yield case(f"f16_{name}_of_{n}", made.frame(), "f16", "planes fit their fields")


def section_cases() -> Iterator[Case]:
    matrix = body([0, 1, 5, 9, 8, 7, 1, 99], b.BF16, 5, 2)
    for name, section, payload, word, rule in (
        ("scales_right", b.SCALES, b"\0\1\xff", "", "a stream of one byte per column"),
        ("scales_cut", b.SCALES, b"\0\1", "stored symbols", "one byte per column"),
        ("scales_left_over", b.SCALES, b"\1\1\1", "scales", "one stream"),
        ("with_tables", b.TABLES, b"", "tables", "no tables"),
        ("with_dead", b.DEAD, b"", "dead", "no dead rows"),
        ("kind_1", b.INDEX, b"\1\x08", "index", "no chunks of kind 1"),
        ("table_index", b.INDEX, b"\x10\x08", "index", "the table index is 0"),
    ):
        yield case(name, with_section(matrix, section, payload), word, rule)
    unused = with_section(body([4]), b.SCALES, b"")
    yield case("scales_without_columns", unused, "scales", "scales need columns")
    decoded = replace(body([4]), chunks=[Chunk(b.CODED, b"\4", decoded=bytes(5))], checksums=True)
    yield case("checksum_of_values", decoded.frame(), "checksum", "it covers the coded bytes")
