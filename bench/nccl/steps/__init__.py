"""Whole training steps, in which communication overlaps with computation."""
