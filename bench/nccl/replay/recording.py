"""Record a job of two ranks on NCCL's ring, and turn the events into a plan for each driver."""

import tempfile
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from bench.nccl.replay.programs import RECORDER
from testbed import cuda
from testbed.nccl.ranks import plugin_variables
from testbed.nccl.torchrun import torchrun

#: Each of NCCL's rings of buffers has eight slots. Only that of the Simple protocol has this size.
SLOTS, SIMPLE_RING_BYTES = 8, 4 << 20


@dataclass
class Transfer:
    """One channel's part of a collective."""

    kind: str
    ring_bytes: int
    #: The offset and the size of each message, by the host that sends it.
    messages: tuple[list[tuple[int, int]], ...] = field(default_factory=lambda: ([], []))

    @property
    def slices(self) -> int:
        """A chunk travels as this many messages, each of which takes as many slots."""
        return 2 if self.ring_bytes == SIMPLE_RING_BYTES and all(self.messages) else 1

    def prior_receives(self, send: int) -> int:
        """Return how many messages NCCL's kernel receives before it produces this one.

        The order of the recorded calls cannot tell, since it also depends on which host was ahead.
        """
        if not all(self.messages):
            return 0
        chunk = send // self.slices
        if self.kind == "all_reduce" and chunk % 2:  # Each slice is summed and returned at once.
            return send - self.slices + 1
        return chunk * self.slices


Step = list[dict[int, Transfer]]


def record(job: str, model: str, steps: int, plugin: Path, target: Path) -> None:
    """Create the folder `target`, with the files HOST.data and HOST.plan."""
    variables = plugin_variables(plugin) | plugin_variables(RECORDER)
    variables |= {"REPLAY_PLUGIN": str(plugin), "NCCL_NET": "gradwire", "NCCL_ALGO": "Ring"}
    variables |= {"GRADWIRE_NCCL_COMPRESS": "never"}
    cuda.install()
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent.absolute()) as scratch:
        (folder := Path(scratch) / "recording").mkdir()
        script = str(Path(__file__).with_name("recorded_rank.py"))
        torchrun([script, str(folder), job, model, str(steps)], [[], []], 1, variables, folder)
        parsed = parse([(folder / f"{host}.events").read_text() for host in range(2)])
        for host in range(2):
            (folder / f"{host}.plan").write_text("\n".join(_plan(parsed, host)))
        folder.rename(target)


def parse(logs: Sequence[str]) -> list[Step]:
    """A send may be posted after its collective has returned, so the receives place messages."""
    events = [[line.split() for line in log.splitlines()] for log in logs]
    sends: dict[str, deque[tuple[int, int]]] = defaultdict(deque)
    for name, *words in events[0] + events[1]:
        if name == "send":
            sends[words[0]].append((int(words[1]), int(words[2])))
    steps: dict[int, dict[int, dict[int, Transfer]]] = defaultdict(lambda: defaultdict(dict))
    for host, own in enumerate(events):
        channels, kinds, step = [], [], 0
        for name, *words in own:
            if name == "listen":
                channels.append(words[0])
            elif name == "collective":
                kinds.append(words[0])
            elif name == "step":
                step += 1
            elif name == "receive":
                transfer = steps[step][len(kinds)].setdefault(
                    channels.index(words[0]), Transfer(kinds[-1], int(words[1]))
                )
                transfer.messages[1 - host].append(sends[words[0]].popleft())
    return [[steps[i][number] for number in sorted(steps[i])] for i in range(step)]


def _plan(steps: list[Step], host: int) -> Iterator[str]:
    """Yield the lines that plan.h reads."""
    yield f"{1 + max(max(collective) for step in steps for collective in step)} {len(steps)}"
    for step in steps:
        yield f"{len(step)}"
        for collective in step:
            yield f"{len(collective)}"
            for channel, transfer in collective.items():
                yield f"{channel} {SLOTS // transfer.slices} {transfer.ring_bytes}"
                for messages in (transfer.messages[host], transfer.messages[1 - host]):
                    yield f"{len(messages)}"
                    for index, (offset, size) in enumerate(messages):
                        yield f"{offset} {size} {transfer.prior_receives(index)}"
