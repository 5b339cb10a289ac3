"""Reference bodies (section 12 of format.md).

In: what follows `pipeline` in the section `tensor`, the sections, and the bytes of the reference.
Out: the bytes of the elements. Assumes: dtype and shape have been read, checked and held against
the budget; nothing about the reference.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt
import xxhash

from .check import Outline, verify
from .chunk import FLOATS, Entry, FloatLayout, Tensor, read_index
from .grid import Grid, read_grid
from .sections import CHUNKS, INDEX, TENSOR, Sections, require_sections
from .wire import BitReader, FormatError, Reader, corrupt, features_seen

CODED, _, UNCHANGED, STORED = range(4)
NO_REST = 63
ESCAPE_ONES = 24
FIELDS = {**FLOATS, "f8_e4m3": FloatLayout(4, 3), "f8_e5m2": FloatLayout(5, 2)}

# Bits of elements, or their orders: unsigned, of the element's width.
Words = npt.NDArray[np.unsignedinteger[Any]]
Classes = npt.NDArray[np.int64]


@dataclass
class RunCode:
    low_bits: int
    rare: bool


@dataclass
class Law:
    """questions: 0 to D, how their answers are coded."""

    questions: list[RunCode]
    rest_bits: int


@dataclass
class Fields:
    """Those behind `pipeline`. laws: by class; None where no element changes."""

    reference_hash: int
    changed: int
    result_hash: int = 0
    grid: Grid | None = None
    chunk_elements: int = 0
    low: int = 0
    step: int = 0
    laws: list[Law | None] = field(default_factory=list)


def decode_delta(
    reader: Reader,
    outline: Outline,
    sections: Sections,
    reference: bytes | None,
    has_grid: bool,
) -> bytes:
    """reader: stands behind `pipeline`."""
    if has_grid and outline.dtype not in FLOATS:
        raise corrupt(f"tensor: a grid of {outline.dtype}")
    fields = read_fields(reader, outline, has_grid)
    places = {INDEX, CHUNKS} if fields.changed else set()
    require_sections(sections, {TENSOR} | places | outline.checks)
    verify(outline, sections)
    pipeline = "pipeline/" + ("grid" if has_grid else "reference")
    features_seen.update({pipeline, "delta/" + ("some" if places else "none")})
    known = check_reference(outline, fields.reference_hash, reference)
    if not fields.changed:
        return known
    old = np.frombuffer(known, f"<u{outline.item_bytes}")
    octets = decode_chunks(outline, fields, sections, old)
    changed = int((np.frombuffer(octets, old.dtype) != old).sum())
    if changed != fields.changed:
        raise corrupt(f"tensor: changed is {fields.changed}, {changed} elements did")
    if xxhash.xxh3_64_intdigest(octets) != fields.result_hash:
        raise corrupt("tensor: result_hash does not match")
    return octets


def check_reference(outline: Outline, expected_hash: int, reference: bytes | None) -> bytes:
    if reference is None:
        raise FormatError("invalid_argument", "tensor: the body needs its reference")
    byte_count = outline.n * outline.item_bytes
    if len(reference) != byte_count:
        message = f"tensor: a reference of {len(reference)} bytes, it has {byte_count}"
        raise FormatError("invalid_argument", message)
    if xxhash.xxh3_64_intdigest(reference) != expected_hash:
        raise FormatError("invalid_argument", "tensor: reference_hash is that of another reference")
    return reference


# 12.1 `tensor` and 12.3 Law


def read_fields(reader: Reader, outline: Outline, has_grid: bool, hash_bytes: int = 8) -> Fields:
    fields = Fields(
        reader.unsigned(hash_bytes, "reference_hash"), reader.varint("changed", 0, outline.n)
    )
    if fields.changed:
        fields.result_hash = reader.unsigned(hash_bytes, "result_hash")
        if has_grid:
            fields.grid = read_grid(reader, FLOATS[outline.dtype])
        fields.chunk_elements = reader.varint("chunk_elements", 1, 65536)
        classes = reader.u8("classes", 1, 16)
        fields.low = reader.varint("low", 0, 2**11 - 1)
        fields.step = reader.u8("step", 0, 4)
        bits = BitReader(reader.rest(), "tensor: laws")
        fields.laws = [read_law(bits) for _ in range(classes)]
        bits.finish()
    reader.finish()
    return fields


def read_law(bits: BitReader) -> Law | None:
    if not bits.take(1):
        return None
    depth = bits.take(4)
    questions = [RunCode(bits.take(5), bool(bits.take(1))) for _ in range(depth + 1)]
    features_seen.update(f"delta/rare {int(code.rare)}" for code in questions)
    return Law(questions, bits.take(6))


# 12.2 Classes and steps


def classes_of(old: Words, dtype: str, fields: Fields) -> Classes:
    """The class of each element of the reference."""
    keys = np.zeros(len(old), np.int64)
    if dtype in FIELDS:
        layout = FIELDS[dtype]
        exponents = old >> layout.fraction_bits & (1 << layout.exponent_bits) - 1
        keys = exponents.astype(np.int64)
    classes: Classes = np.maximum(keys - fields.low, 0) >> fields.step
    return np.minimum(classes, len(fields.laws) - 1)


def orders(words: Words, dtype: str) -> Words:
    """Orders of bits; or bits of orders, for what is done to negative floats undoes itself."""
    if dtype not in FIELDS:
        return words
    sign = 1 << 8 * words.itemsize - 1
    return np.where(words & sign, words ^ (sign - 1), words)


# 12.4 Run code


def read_runs(bits: BitReader, code: RunCode, count: int) -> list[bool]:
    flags: list[bool] = []
    while len(flags) < count:
        left = count - len(flags)
        most = -(-left // 2**code.low_bits)
        ones = read_ones(bits, most)
        if ones == most:
            return flags + [not code.rare] * left
        distance = ones << code.low_bits | bits.take(code.low_bits)
        if distance >= left:
            raise corrupt(f"{bits.name}: a distance of {distance}, {left} flags are left")
        flags += [not code.rare] * distance + [code.rare]
    return flags


def read_ones(bits: BitReader, limit: int) -> int:
    """Bits 1 up to a bit 0, which is read, or up to `limit`."""
    ones = 0
    while ones < limit and bits.take(1):
        ones += 1
    return ones


# 12.5 Chunk


def decode_chunks(outline: Outline, fields: Fields, sections: Sections, old: Words) -> bytes:
    size = fields.chunk_elements
    tensor = Tensor(outline.dtype, outline.item_bytes, outline.dims, outline.n, size, 1, [])
    chunks, decoded = Reader(sections[CHUNKS].payload, "chunks"), []
    for c, entry in enumerate(read_index(tensor, sections[INDEX].payload, 0, has_second=False)):
        payload = chunks.take(entry.length, f"chunk {c}")
        elements = old[c * size : (c + 1) * size]
        decoded.append(decode_chunk(outline.dtype, fields, entry, payload, elements, f"chunk {c}"))
    chunks.finish()
    return b"".join(decoded)


def decode_chunk(
    dtype: str, fields: Fields, entry: Entry, payload: bytes, old: Words, name: str
) -> bytes:
    features_seen.add("delta/" + ("coded", "zero map", "unchanged", "stored")[entry.kind])
    if entry.kind == UNCHANGED:
        if payload:
            raise corrupt(f"{name}: an unchanged chunk of {len(payload)} bytes")
        return old.tobytes()
    if entry.kind == STORED:
        if len(payload) != old.nbytes:
            raise corrupt(f"{name}: a stored chunk of {len(payload)} bytes")
        return payload
    if entry.kind != CODED:
        raise corrupt(f"{name}: kind {entry.kind} in a reference body")
    bits = BitReader(payload, name)
    steps = read_steps(bits, classes_of(old, dtype, fields), fields.laws, old.dtype)
    bits.finish()
    if fields.grid:
        return fields.grid.moved(old, steps).tobytes()
    return orders(orders(old, dtype) + steps, dtype).tobytes()


def read_steps(
    bits: BitReader, classes: Classes, laws: list[Law | None], word: np.dtype[Any]
) -> Words:
    """The step of each element, modulo 2^B."""
    steps = np.zeros(len(classes), word)
    for number, law in enumerate(laws):
        places = np.flatnonzero(classes == number)
        if law and len(places):
            steps[places] = np.array(read_class(bits, law, len(places), 8 * word.itemsize), word)
    return steps


def read_class(bits: BitReader, law: Law, count: int, item_bits: int) -> list[int]:
    sizes = read_answers(bits, law.questions, count)
    negative = [size > 0 and bits.take(1) == 1 for size in sizes]
    if law.rest_bits != NO_REST:
        past = len(law.questions)
        sizes = [s + read_rest(bits, law.rest_bits, item_bits) if s == past else s for s in sizes]
    else:
        features_seen.add("delta/no rest")
    largest = 2 ** (item_bits - 1)
    for size, sign in zip(sizes, negative, strict=True):
        if size > largest - (not sign):
            raise corrupt(f"{bits.name}: a step of {'-' if sign else ''}{size}")
    signed = (-size if sign else size for size, sign in zip(sizes, negative, strict=True))
    return [step % 2**item_bits for step in signed]


def read_answers(bits: BitReader, questions: list[RunCode], count: int) -> list[int]:
    """How many questions each element was answered by yes: its size, or past the last D + 1."""
    sizes, asked = [0] * count, list(range(count))
    for code in questions:
        flags = read_runs(bits, code, len(asked))
        asked = [i for i, flag in zip(asked, flags, strict=True) if flag]
        for i in asked:
            sizes[i] += 1
    return sizes


def read_rest(bits: BitReader, rest_bits: int, item_bits: int) -> int:
    ones = read_ones(bits, ESCAPE_ONES)
    if ones == ESCAPE_ONES:
        features_seen.add("delta/escape")
        return bits.take(item_bits)
    return ones << rest_bits | bits.take(rest_bits)
