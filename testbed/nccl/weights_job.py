"""A job that sends weights to itself through the plugin. weights_rank.py starts and drives it.

Each line of its input names a method of Job and the arguments, as a JSON array.
"""

import ctypes
import json
import mmap
import os
import sys
import time
from pathlib import Path

import numpy as np

from testbed.nccl.plugin import Plugin

MESSAGE_BYTES = 2**19


class Job:
    def __init__(self, library: Path) -> None:
        self._plugin = Plugin(library)
        self._plugin.devices()
        self._ends: dict[str, int] = {}
        self._step = 0
        self._memory: list[mmap.mmap] = []
        self._files: list[int] = []

    def connect(self) -> None:
        self._ends = dict(
            zip(("sender", "receiver"), self._plugin.connect_to_itself(), strict=True)
        )

    def add_connections(self, count: int) -> None:
        """Open further connections and send a message on each. The last one serves `train`."""
        for _ in range(count):
            self.connect()
            self.train(MESSAGE_BYTES, 1)

    def close(self, *ends: str) -> None:
        for end in ends:
            self._plugin.call(f"close_{end}", self._ends.pop(end))

    def train(self, size: int, steps: int, trained_share: float = 0) -> None:
        """Send and verify bf16 weights. Each step changes 2% of the words of the trained ones.

        They are generated on the fly, so they take no memory outside the history.
        """
        if not self._ends:
            self.connect()
        messages = size // MESSAGE_BYTES
        for _ in range(steps):
            self._step += 1
            for index in range(messages):
                words = np.random.SFC64(index).random_raw(MESSAGE_BYTES // 8).view(np.uint16)
                words &= 0x81FF
                words |= 0x3C00
                if index < trained_share * messages:
                    words[::50] += self._step
                self._transfer(words)

    def send_padded(self, values: int, zeros: int) -> None:
        """Send and verify one message of new bf16 values, which zeros follow."""
        self._step += 1
        words = np.random.default_rng(self._step).integers(0x3C00, 0x3E00, values, np.uint16)
        self._transfer(np.pad(words, (0, zeros)))

    def _transfer(self, data: np.ndarray) -> None:
        plugin, received = self._plugin, np.zeros_like(data)
        requests = [plugin.receive(self._ends["receiver"], received)]
        requests.append(plugin.send(self._ends["sender"], data))
        while requests:
            requests = [request for request in requests if plugin.test(request) is None]
        if not np.array_equal(data, received):
            sys.exit("other bytes have arrived")

    def allocate(self, size: int, bytes_per_s: float | None = None) -> float:
        """Take and fill memory, by default in one call. Return the rate that was achieved."""
        began, chunks = time.monotonic(), 1 if bytes_per_s is None else 200
        for done in range(1, chunks + 1):
            self._memory.append(mmap.mmap(-1, size // chunks, mmap.MAP_PRIVATE | mmap.MAP_POPULATE))
            if bytes_per_s:
                time.sleep(max(began + size * done / chunks / bytes_per_s - time.monotonic(), 0))
        return size / (time.monotonic() - began)

    def free(self) -> None:
        self._memory.clear()

    def keep_files_open(self, count: int) -> None:
        while len(self._files) > count:
            os.close(self._files.pop())
        self._files += [os.open(os.devnull, os.O_RDONLY) for _ in range(count - len(self._files))]

    def open_as(self, path: str, descriptor: int) -> None:
        os.dup2(os.open(path, os.O_RDONLY), descriptor)

    def wake_status_thread(self) -> None:
        """Have the plugin renew its record now. This needs the library of status_timer.cc."""
        ctypes.CDLL(None).wake_status_thread()

    def fork_loader(self) -> int:
        """The child ends with this process."""
        reading, writing = os.pipe()
        if (child := os.fork()) == 0:
            os.close(writing)
            os.read(reading, 1)
            os._exit(0)
        return child


if __name__ == "__main__":
    job = Job(Path(sys.argv[1]))
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        sys.stdout.write(json.dumps(getattr(job, method)(*arguments)) + "\n")
        sys.stdout.flush()
