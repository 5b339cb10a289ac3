"""Malformed and unusual bodies with a common factor (format.md 3.7)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from reference import builder as b

from .common import FLAT16, RAW32, SHORT, STREAM32, TABLE16, Case

FLAT256 = b.flat_lengths(256)
CORRECTIONS = b.huffman_stream([0, 1, 2, 3, 100, 101, 254, 255] * 4, FLAT256)
TABLE256 = b.huffman_table(FLAT256)


def factored(
    fields: bytes = b.u32(0xAAAAAB00) + b"\1",
    dtype: int = b.F32,
    tables: Sequence[bytes] = (TABLE16, TABLE256),
    streams: Sequence[bytes] = (STREAM32, CORRECTIONS),
) -> bytes:
    """Return a frame of 32 elements, whose only chunk is constant if there are no streams."""
    chunk = b.Chunk(b.CODED, b.parts(RAW32, streams)) if streams else b.Chunk(b.CONSTANT)
    tensor = b.ScaledFields(dtype=dtype).tensor(pipeline=8) + fields
    return b.TensorBody(tensor, [chunk], {b.TABLES: b.tables_section(*tables)}).frame()


def factor_cases() -> Iterator[Case]:
    wrapping = (b.huffman_table(FLAT16, base=-3), TABLE256)
    for name, frame, rule in [
        ("smallest", factored(b.u32(2**31 + 1) + b"\1"), "any factor above 2^31 is valid"),
        ("largest", factored(b.u32(2**32 - 1) + b"\1"), "rounding may carry into the exponent"),
        ("of_special_values", factored(tables=wrapping), "only zeros are not multiplied"),
    ]:
        yield Case(f"factor_{name}", frame, "accepted", "", rule)

    pairs = (TABLE16, bytes([TABLE256[0] | 8]) + TABLE256[1:])
    unused = factored(tables=[TABLE16], streams=[])
    short, long = (STREAM32, CORRECTIONS[:-1]), (STREAM32, CORRECTIONS + b"\0")
    for name, frame, word, rule in [
        ("zero", factored(b.u32(0) + b"\1"), "factor", "factor is above 2^31"),
        ("one_half", factored(b.u32(2**31) + b"\1"), "factor", "factor is above 2^31"),
        ("of_bf16", factored(dtype=b.BF16), "f32", "pipeline 8 is for f32"),
        ("table_255", factored(b"\xff" * 5), "correction_table", "the table exists"),
        ("table_absent", unused, "correction_table", "the table is used without coded chunks"),
        ("table_of_pairs", factored(tables=pairs), "pairs", "corrections have 256 symbols"),
    ]:
        yield Case(f"factor_{name}", frame, "corrupt", word, rule)
    for name, frame, word, rule in [
        ("absent", factored(b""), "factor", "pipeline 8 has a factor"),
        ("without_corrections", factored(streams=[STREAM32]), "chunk", "chunks have corrections"),
        ("too_few_corrections", factored(streams=short), "streams", "one correction per element"),
        ("too_many_corrections", factored(streams=long), "streams", "one correction per element"),
    ]:
        yield Case(f"factor_{name}", frame, SHORT, word, rule)
