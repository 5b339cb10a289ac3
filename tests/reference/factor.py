"""The common factor of pipeline 8 (section 3.7 of format.md)."""

from __future__ import annotations

from dataclasses import dataclass

from .chunk import table_at
from .entropy import Table
from .wire import Reader, corrupt, features_seen


@dataclass
class Factor:
    multiplier: int
    table: Table

    def restore(self, y: int, symbol: int) -> int:
        """Return the bits of the element with the quotient y and this correction symbol."""
        product = y
        if y % 2**31:
            f = y % 2**23
            p = (2**23 + f) * self.multiplier
            t = p >> 55
            product = y - f + (t - 2) * 2**23 + (((p >> (30 + t)) + 1) >> 1)
        correction = -(symbol + 1) // 2 if symbol % 2 else symbol // 2
        return (product + correction) % 2**32


def read_factor(reader: Reader, tables: list[Table]) -> Factor:
    features_seen.add("factor")
    multiplier = reader.unsigned(4, "factor")
    if multiplier <= 2**31:
        raise corrupt(f"tensor: factor {multiplier} is not above 2^31")
    table = table_at(tables, reader.u8("correction_table"), "tensor: correction_table")
    table.for_alphabet(256)
    return Factor(multiplier, table)
