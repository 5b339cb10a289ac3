"""Train the fixed Huffman tables of the GPU's codec by K-means, as the paper does.

python -m tools.make_device_tables > src/device/codec/tables.inc

Each tile of the gradients in tests/data, and of a few synthetic ones, gives a vector of symbol
counts under the predictor that suits it. Messages are never stored, so the tables may change with
any release; docs/spec/device-message.md must then get the new ones.
"""

import json
from collections.abc import Iterator
from pathlib import Path

import numpy as np

TILE, TABLES_PER_PREDICTOR, ESCAPE = 4096, 16, 15
MEAN_OFFSET, PREVIOUS_OFFSET = 10, 7
DATA = Path(__file__).parents[1] / "tests/data"


def high_halves() -> Iterator[np.ndarray]:
    for path in sorted(DATA.glob("*.safetensors")):
        data = np.fromfile(path, np.uint8)
        end = 8 + int(data[:8].view("<u8")[0])
        (dtype,) = {t["dtype"] for t in json.loads(bytes(data[8:end])).values() if "dtype" in t}
        halves = data[end:].copy().view("<u2")
        yield {"F32": halves[1::2], "BF16": halves, "F16": halves >> 3 & 0xFFF}[dtype]
    # The files have few wide distributions, and no narrow ones as of unscaled f16 or of constants.
    random = np.random.default_rng(0)
    for spread in (0, 0.5, 1, 2, 3, 5):
        values = random.normal(size=8 * TILE) * 2 ** random.normal(0, spread, 8 * TILE)
        yield values.astype("<f4").view("<u2")[1::2]
        yield (values * 2e-5).astype("<f2").view("<u2") >> 3 & 0xFFF
    yield np.full(8 * TILE, 0x3F80, "<u2")


def symbol_counts(tile: np.ndarray) -> np.ndarray:
    """Return a row for each predictor."""
    live = tile[tile != 0] if (tile == 0).sum() >= 64 else tile
    exponents = (live[: len(live) // 256 * 256] >> 7 & 255).astype(int).reshape(-1, 32, 8)
    tops = exponents[:, :, 1::2].max(2, keepdims=True)
    lanes = np.maximum((tops > 0).sum(1, keepdims=True), 1)
    means = np.broadcast_to((tops.sum(1, keepdims=True) + lanes // 2) // lanes, tops.shape)
    previous = np.concatenate([means - 1, exponents[:, :, :-1]], 2)
    residuals = exponents - means + MEAN_OFFSET, exponents - previous + PREVIOUS_OFFSET
    symbols = [np.minimum(each & 255, ESCAPE).ravel() for each in residuals]
    return np.array([np.bincount(each, minlength=16) for each in symbols])


def code_lengths(counts: np.ndarray) -> np.ndarray:
    """Package-merge, for codes of at most 8 bits."""
    leaves = sorted((count + 0.5, [symbol]) for symbol, count in enumerate(counts))
    row = leaves
    for _ in range(7):
        pairs = zip(row[::2], row[1::2], strict=False)
        row = sorted(leaves + [(a[0] + b[0], a[1] + b[1]) for a, b in pairs])
    return np.bincount([symbol for _, symbols in row[:30] for symbol in symbols], minlength=16)


def k_means(vectors: np.ndarray) -> list[np.ndarray]:
    """Add one table at a time: of those that suit one tile, the one that saves most on all."""
    own = np.unique([code_lengths(vector) for vector in vectors], axis=0)
    tables = [code_lengths(vectors.sum(0))]
    while len(tables) < TABLES_PER_PREDICTOR:
        bits = (vectors @ np.array(tables).T).min(1, keepdims=True)
        tables.append(own[np.minimum(vectors @ own.T, bits).sum(0).argmin()])
        for _ in range(5):
            nearest = (vectors @ np.array(tables).T).argmin(1)
            tables = [code_lengths(vectors[nearest == k].sum(0)) for k in range(len(tables))]
    return tables


def main() -> None:
    tiles = (t for h in high_halves() for t in np.split(h, range(TILE, len(h), TILE)))
    counts = np.array([each for each in map(symbol_counts, tiles) if each.any()])
    bits = np.array([[row @ code_lengths(row) + 8 * row[ESCAPE] for row in c] for c in counts])
    print("// Written by tools/make_device_tables.py: the code lengths of the 16 symbols.")
    for predictor in range(2):
        for table in k_means(counts[bits.argmin(1) == predictor, predictor]):
            print(f'"{"".join(map(str, table))}",')


if __name__ == "__main__":
    main()
