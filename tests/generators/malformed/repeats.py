"""Malformed and unusual bodies of pipeline `repeats` (format.md 14)."""

from __future__ import annotations

from collections.abc import Iterator

from reference import builder as b

from .common import Case, plain, with_section

ZSTD, NESTED = 0, 1


def run(count: int = 4, header: bytes = b"\x20\4") -> bytes:
    """Return a zstd frame of one run-length block. The default header declares 4 bytes."""
    return b"\x28\xb5\x2f\xfd" + header + (count << 3 | 3).to_bytes(3, "little") + b"\7"


def body(
    data: bytes, kind: int = ZSTD, n: int = 4, step: int = 4, dtype: int = b.U8, table: int = 0
) -> b.TensorBody:
    tensor = b.tensor_head(dtype, (n,)) + b"\x0a" + b.varint(step)
    return b.TensorBody(tensor, [b.Chunk(kind, data, table)])


def repeats_cases() -> Iterator[Case]:
    nested, skippable = plain(shape=(2, 2)).archive_body(), b"\x50\x2a\x4d\x18" + bytes(4)
    for name, made, rule in [
        ("largest_chunks", body(run(), step=2**25), "a chunk may have 32 MiB"),
        ("nested_matrix", body(nested, NESTED), "a nested body has dims of its own"),
        ("large_window", body(run(4, b"\x80\x88" + b.u32(4))), "no window is allocated"),
    ]:
        yield Case(f"repeats_{name}", made.frame(), "accepted", "", rule)

    most, huge = 32768 * len(run()), b"\xe0" + b.u64(2**60)
    for name, made, word, rule in [
        ("chunks_of_0", body(run(), step=0), "chunk_elements", "a chunk has elements"),
        (
            "chunks_too_large",
            body(run(), n=1, step=2**23 + 1, dtype=b.F32),
            "chunk_elements",
            "a chunk has at most 32 MiB",
        ),
        ("constant", body(b"\7", b.CONSTANT), "kind", "the kind is 0 or 1"),
        ("stored", body(bytes(4), b.STORED), "kind", "the kind is 0 or 1"),
        ("table", body(run(), table=1), "table", "the table index is 0"),
        ("at_ratio", body(run(), n=most, step=2**25), "zstd", "the content size is the chunk's"),
        ("above_ratio", body(run(), n=most + 1, step=2**25), "too short", "the ratio is bounded"),
        ("huge_content", body(run(4, huge)), "zstd", "the content size is the chunk's"),
        ("no_content_size", body(run(4, b"\0\0")), "zstd", "the content size is present"),
        ("short_run", body(run(3)), "zstd", "the blocks fill the content"),
        ("long_run", body(run(5)), "zstd", "the blocks fit into the content"),
        ("cut", body(run()[:-1]), "zstd", "the zstd frame is complete"),
        ("two_frames", body(run() + skippable), "zstd", "there is one zstd frame"),
        ("skippable", body(skippable + run()), "zstd", "there is one zstd frame"),
        ("dictionary", body(run(4, b"\x21\1\4")), "zstd", "there is no dictionary"),
        ("nested_size", body(nested, NESTED, n=3), "nested", "a body has the chunk's size"),
        ("nested_dtype", body(nested, NESTED, n=1, dtype=b.F32), "nested", "the dtypes agree"),
        ("nested_twice", body(body(run()).archive_body(), NESTED), "nested", "nesting ends"),
    ]:
        yield Case(f"repeats_{name}", made.frame(), "corrupt", word, rule)
    scales = with_section(body(run()), b.SCALES, b"")
    yield Case("repeats_scales", scales, "corrupt", "scales", "there are no other sections")
