"""Run commands under a memory limit, in a new cgroup below this process's own."""

import contextlib
import re
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def memory_limit(size: int) -> Iterator[list[str]]:
    """Yield a prefix for the commands that share the limit. They must end within the context.

    Raises OSError without root, or under version 2 if the memory controller is not delegated.
    """
    groups = dict(re.findall(r"(?m)^\d+:(memory|):/(.*)", Path("/proc/self/cgroup").read_text()))
    controller = "memory" if "memory" in groups else ""
    own = Path("/sys/fs/cgroup", controller, groups.get(controller, ""))
    group = Path(tempfile.mkdtemp(prefix="gradwire-", dir=own))
    try:
        with (group / ("memory.limit_in_bytes" if controller else "memory.max")).open("r+") as file:
            file.write(str(size))
        yield ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(group / "cgroup.procs")]
        deadline = time.monotonic() + 30
        while (group / "cgroup.procs").read_text() and time.monotonic() < deadline:
            time.sleep(0.1)
    finally:
        group.rmdir()
