"""Benchmarks of the codec on a GPU, and of the route through it."""
