"""An estimate of the memory that the plugin's history may take, by src/nccl/history/budget.cc."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path


def history_budget(root: Path = Path("/")) -> int:
    """Return the bytes for all ranks of this node. The plugin itself rejects a bad setting."""
    setting = os.environ.get("GRADWIRE_NCCL_HISTORY") or os.environ.get("NCCL_GRADWIRE_HISTORY", "")
    setting = setting.lower().replace(" ", "")
    if setting in ("0", "off"):
        return 0
    total, available = map(min, zip(*_totals_and_available(root), strict=True))
    budget = available / 4
    if size := re.fullmatch(r"(\d+\.?\d*|\.\d+)([mgt])(i?)b?", setting):
        budget = float(size[1]) * (1024 if size[3] else 1000) ** (2 + "mgt".index(size[2]))
    return int(max(min(budget, available - total / 8), 0))


def _totals_and_available(root: Path) -> Iterator[tuple[int, int]]:
    """Yield the figures of the node, and of each cgroup that limits this process."""
    node = _statistics(root / "proc/meminfo")
    yield 1024 * node.get("MemTotal", 0), 1024 * node.get("MemAvailable", 0)
    for controller, own in re.findall(
        r"(?m)^\d+:(memory|):/(.*)", _text(root / "proc/self/cgroup")
    ):
        for group in (Path(own), *Path(own).parents):
            folder = root / "sys/fs/cgroup" / controller / group
            statistics = _statistics(folder / "memory.stat")
            used = statistics.get("anon", statistics.get("total_rss", 0))
            for name in ("memory.high", "memory.max", "memory.limit_in_bytes"):
                if (limit := _text(folder / name).strip()).isdigit():
                    yield int(limit), int(limit) - used


def _statistics(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value in re.findall(r"(\w+):? +(\d+)", _text(path))}


def _text(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
