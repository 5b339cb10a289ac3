"""Emulated links and hosts, launchers, models and stand-ins, for tests, benchmarks and examples."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
