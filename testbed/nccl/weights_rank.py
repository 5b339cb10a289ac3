"""Drive weights_job.py in a process of its own, and read its record as a user would."""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from testbed import ROOT
from testbed.nccl.ranks import PLUGIN


class WeightsRank(contextlib.ExitStack):
    """The ranks of one parent count as one node. Leaving the context kills the process."""

    def __init__(
        self, variables: Mapping[str, str], prefix: Sequence[str] = (), library: Path = PLUGIN
    ) -> None:
        super().__init__()
        self._command = library.with_name("gradwire")
        defaults = {
            "NCCL_SOCKET_IFNAME": "lo",
            "NCCL_HOSTID": f"weights{os.getpid()}",
            "GRADWIRE_NCCL_FORCE": "1",
            "GRADWIRE_NCCL_QUIET": "1",
            "GRADWIRE_NCCL_THREADS": "1",
            "GRADWIRE_NCCL_COMPRESS": "always",
            "OMP_NUM_THREADS": "1",
        }
        self.process = subprocess.Popen(
            [*prefix, sys.executable, "-W", "ignore", "-m", "testbed.nccl.weights_job", library],
            cwd=ROOT,
            env={**os.environ, **defaults, **variables},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.enter_context(self.process)
        self.callback(self.process.kill)

    def call(self, method: str, *arguments: object) -> Any:
        """Raises ChildProcessError if the job has ended."""
        assert self.process.stdin
        assert self.process.stdout
        print(json.dumps([method, *arguments]), file=self.process.stdin, flush=True)
        if not (answer := self.process.stdout.readline()):
            raise ChildProcessError(f"the job has ended with status {self.process.wait()}")
        return json.loads(answer)

    def record(self) -> dict[str, Any]:
        """Wait for a record that is newer than this call."""
        command, began = (
            [str(self._command), "status", "--json", str(self.process.pid)],
            time.time(),
        )
        while (found := json.loads(subprocess.check_output(command))[0])["time"] < began:
            if time.time() > began + 60:
                raise TimeoutError("the record is not renewed")
            time.sleep(max(found["time"] + 1.02 - time.time(), 0.05))
        return dict(found)

    def memory_bytes(self) -> tuple[int, int]:
        """Return the mapped and the resident bytes."""
        mapped, resident = Path(f"/proc/{self.process.pid}/statm").read_text().split()[:2]
        return int(mapped) * os.sysconf("SC_PAGE_SIZE"), int(resident) * os.sysconf("SC_PAGE_SIZE")
