"""Benchmarks of DiLoCo; docs/benchmarks/training.md has the results."""
