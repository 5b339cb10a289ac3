"""The records that the plugin prints with GRADWIRE_NCCL_REPORT=json."""

from __future__ import annotations

import json
import re
from typing import Any

Record = dict[str, Any]
#: The plugin's line may follow an unfinished one of another thread.
RECORD = re.compile(r'\{"gradwire":.*')


def last_record(log: str) -> Record | None:
    """Return a rank's latest record, or None if it has not used the plugin."""
    lines = RECORD.findall(log)
    return json.loads(lines[-1]) if lines else None
