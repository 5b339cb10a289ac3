"""For tests and benchmarks that run every lossy method."""

from __future__ import annotations

from gradwire import lossy_methods


def spec_of(name: str) -> str:
    """Return a method's name with the parameters that it requires."""
    return "threshold(bound=0.01)" if name == "threshold" else name


def lossy_specs() -> list[str]:
    return list(map(spec_of, lossy_methods()))
