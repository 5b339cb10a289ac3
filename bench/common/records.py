"""Results as JSON with one record per line, which keeps the files short and their diffs useful."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any


def write(path: Path, results: Mapping[str, Any]) -> None:
    lines = (f"{json.dumps(key)}: {_text(value)}" for key, value in results.items())
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def _text(value: Any) -> str:
    if isinstance(value, list) and all(isinstance(x, dict) for x in value):
        return "[\n " + ",\n ".join(map(json.dumps, value)) + "\n]"
    if isinstance(value, dict) and all(isinstance(x, dict) for x in value.values()):
        return "{\n " + ",\n ".join(json.dumps({k: x})[1:-1] for k, x in value.items()) + "\n}"
    return json.dumps(value)
