"""Malformed and unusual bodies of pipeline `hybrid_huffman` (format.md 15)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from reference import builder as b
from reference.hybrid_huffman import DYNAMIC, fixed_tables

from .common import FLAT16, SHORT, Case, with_section

MAPPED = 1
SYMBOLS = (9, 8, 15, 10, 9)
FLAT = b.nibbles([4] * 16)


def block(
    symbols: Sequence[int] = SYMBOLS,
    code: bytes = FLAT,
    streams: Sequence[bytes] | None = None,
    escapes: bytes | None = None,
    planes: bytes = b"\1\x55",
    first: int = 120,
) -> bytes:
    if streams is None:
        streams = b.huffman_streams(symbols, FLAT16, 1 if len(symbols) < 1024 else 4)
    if escapes is None:
        escapes = b"\x90" * symbols.count(15)
    sizes = b"".join(b.u16(len(stream)) for stream in streams)
    return bytes([first]) + code + sizes + b"".join(streams) + escapes + planes


def body(
    data: bytes,
    n: int = 5,
    kind: int = b.CODED,
    choices: Sequence[int] = (DYNAMIC << 2,),
    dtype: int = b.BF16,
    rest: bytes = b"",
) -> b.TensorBody:
    index = bytes([kind | len(choices) << 4, *choices]) + b.varint(len(data))
    tensor = b.tensor_head(dtype, (n,)) + b"\x0b" + rest
    return b.TensorBody(tensor, [b.Chunk(kind, data)], {b.INDEX: index})


def case(name: str, made: b.TensorBody, word: str, rule: str) -> Case:
    """Without a word to expect in the error message, the frame is valid."""
    kinds = SHORT if name.endswith("_cut") else "corrupt" if word else "accepted"
    return Case(f"hybrid_{name}", made.frame(), kinds, word, rule)


def block_cases() -> Iterator[Case]:
    stream = b.huffman_stream(SYMBOLS, FLAT16)
    fixed = block(code=b"", streams=[b.huffman_stream(SYMBOLS, fixed_tables()[31])])
    wide = [15, 15, 0, 14] * 20
    extremes = block(wide, escapes=bytes([127, 128, 200, 3, 128] * 8), first=250)
    long = [9] * 1024
    for name, made, word, rule in (
        ("right", body(block()), "", "a dynamic code"),
        ("last_table", body(fixed, choices=[31 << 2]), "", "the fixed tables are 0 to 31"),
        ("previous_wraps", body(extremes, 80, choices=[253]), "", "exponents are modulo 256"),
        ("mean_wraps", body(extremes, 80, choices=[254]), "", "the mean takes signed residuals"),
        ("zero_value", body(block(first=0, planes=b"\1\0")), "", "a value may be a zero"),
        ("one_stream", body(block(long[1:]), 1023), "", "1023 values have one stream"),
        ("four_streams", body(block(long), 1024), "", "1024 values have four streams"),
        ("predictor_3", body(block(), choices=[255]), "predictor", "the predictor is 0 to 2"),
        ("incomplete_code", body(block(code=FLAT[:-1] + b"\4")), "code lengths", "Kraft sum 1"),
        ("overfull_code", body(block(code=FLAT[:-1] + b"\x33")), "code lengths", "Kraft sum 1"),
        ("long_code", body(block(code=b"\x11\x0c" + bytes(6))), "code lengths", "at most 11 bits"),
        ("code_cut", body(block()[:5]), "code lengths", "16 lengths"),
        ("short_stream", body(block(streams=[stream[:-1]])), "stream", "b symbols"),
        ("long_stream", body(block(streams=[stream + b"\0"])), "stream", "b symbols"),
        ("stream_padding", body(block(streams=[stream[:-1] + b"\xf9"])), "stream", "padding is 0"),
        ("stream_cut", body(block()[:12]), "streams", "the sizes fit the chunk"),
        ("escapes_cut", body(block(escapes=b"", planes=b"")), "escapes", "a byte per symbol 15"),
        ("planes_cut", body(block(), dtype=b.F32), "stream mode", "f32 has three more planes"),
        ("left_over", body(block() + b"\1\0\0"), "chunk", "kind 0 has no signs"),
        ("f16_exponent", body(block(planes=b"\1\0\1\0"), dtype=b.F16), "f16", "at most 31"),
    ):
        yield case(name, made, word, rule)
    for table in (32, 62):
        frame = body(fixed, choices=[table << 2]).frame()
        yield Case(f"hybrid_table_{table}", frame, "unsupported", "table", "tables are 0 to 31")


def zero_cases() -> Iterator[Case]:
    zeros, all_zeros = b.runs([1], [3]), b.runs([0], [8])
    for name, data, blocks, word, rule in (
        ("zeros_right", zeros + block(), 1, "", "without signs, the zeros are positive"),
        ("signs_right", zeros + block() + b.bitmap([1, 0, 1]), 1, "", "a flag per zero"),
        ("only_zeros", all_zeros + b.runs([2], [1]), 0, "", "there may be no block"),
        ("no_zeros", b.runs([], []) + block([9] * 8) + b"\1", 1, "", "a map may mark nothing"),
        ("zeros_cut", b"", 1, "zeros", "kind 1 has a zero map"),
        ("zeros_overrun", b.runs([6], [3]) + block(), 1, "zeros", "runs end in the chunk"),
        ("signs_overrun", zeros + block() + b.runs([1], [3]), 1, "signs", "a flag per zero"),
        ("signs_left_over", zeros + block() + b.runs([], []) + b"\0", 1, "chunk", "signs end it"),
        ("block_of_zeros", all_zeros + block(), 1, "blocks", "zeros have no block"),
        ("missing_block", zeros, 0, "blocks", "values have a block"),
    ):
        yield case(name, body(data, 8, MAPPED, [DYNAMIC << 2] * blocks), word, rule)


def section_cases() -> Iterator[Case]:
    for name, made, word, rule in (
        ("f64", body(block(), dtype=b.F64), "f64", "the dtype is f32, bf16 or f16"),
        ("u8", body(block(), dtype=b.U8), "u8", "the dtype is f32, bf16 or f16"),
        ("parameter", body(block(), rest=b"\0"), "tensor", "there are no parameters"),
        ("five_blocks", body(block(), choices=[252] * 5), "blocks", "at most 4 blocks"),
        ("two_blocks", body(block() * 2, choices=[252] * 2), "blocks", "blocks match the values"),
        ("stored_right", body(bytes(10), kind=b.STORED, choices=[]), "", "kind 3"),
        ("stored_block", body(bytes(10), kind=b.STORED), "index", "kind 3 has no blocks"),
        ("choices_cut", body(b"").with_sections({b.INDEX: b"\x40\0"}), "choices", "one per block"),
    ):
        yield case(name, made, word, rule)
    tables = with_section(body(block()), b.TABLES, b"")
    yield Case("hybrid_with_tables", tables, "corrupt", "tables", "there are no other sections")
