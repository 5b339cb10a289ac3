"""Leaves out the files that an older PyTorch cannot import; see scripts/test_versions.sh."""

import re
from importlib import metadata, util
from pathlib import Path

from packaging.version import Version

_IS_OLD = util.find_spec("torch") and Version(metadata.version("torch")) < Version("2.9")
_USES_FSDP2 = re.compile(r"^from (torch\.distributed\.fsdp .*fully_shard|device_training )", re.M)

collect_ignore = [
    path.name
    for path in Path(__file__).parent.glob("test_*.py")
    if _IS_OLD and _USES_FSDP2.search(path.read_text())
]
