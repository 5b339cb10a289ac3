"""Jobs on the real NCCL, the data that they exchange, and the results that are correct."""

import contextlib
import functools
import json
import os
import re
import time
from pathlib import Path

import ml_dtypes
import numpy as np

from testbed import ROOT
from testbed.nccl.ranks import PLUGIN, RELEASE, Rank, ask_all, install, plugin_variables
from testbed.nccl.slow_motion import Node

CLI = Path(os.environ.get("GRADWIRE_CLI") or ROOT / "build/release/gradwire")
OLDEST, NEWEST = "2.18.3", "2.32.7"
#: These load version 11 of the plugin's interface. PyTorch 2.11 to 2.13 ship them.
RELEASE_2_28, RELEASE_2_29 = "2.28.9", "2.29.7"
#: Only a hang reaches this limit.
TIMEOUT_S = 60
TYPES = {"bf16": ml_dtypes.bfloat16, "f16": np.float16, "f32": np.float32, "u8": np.uint8}
SOCKET = plugin_variables(None)

install_once = functools.cache(install)


def gradwire(**settings):
    """The variables that select the plugin. On loopback, it compresses little by default."""
    own = {f"GRADWIRE_NCCL_{name.upper()}": str(value) for name, value in settings.items()}
    return plugin_variables(PLUGIN) | own


class Job(contextlib.ExitStack):
    """One process for each set of variables. Leaving the context kills those that are left.

    With `idle_cores`, each process sees that many, so the plugin hands its work over to threads.
    """

    def __init__(self, folder, variables, prefixes=None, release=RELEASE, idle_cores=0, **options):
        super().__init__()
        install_once(release)
        self._file = folder / "buffer"
        shared = {"NCCL_DEBUG_SUBSYS": "INIT,ENV,GRAPH,NET,TUNING"}
        shared |= Node(folder / "node", idle_cores).variables if idle_cores else {}
        self._has_idle_cores = idle_cores > 0
        self.ranks = []
        for i, own in enumerate(variables):
            prefix = prefixes[i] if prefixes else ()
            if own.get("NCCL_NET_PLUGIN") == "none" and own.get("NCCL_PROTO") == "LL128":
                # NCCL's sockets let the kernel fill a buffer that the GPU is polling. On some CPUs
                # another core then sees a line's flag before its data.
                cores = sorted(os.sched_getaffinity(0))
                prefix = [*prefix, "taskset", "-c", str(cores[i % len(cores)])]
            log = folder / f"rank{i}.log"
            rank = Rank(i, log, shared | own, prefix, release, TIMEOUT_S, **options)
            self.ranks.append(self.enter_context(rank))

    def put(self, rank, buffer, values):
        if self._has_idle_cores and rank.index == 0 and values.nbytes > 2**17:
            time.sleep(
                0.1
            )  # After its first connection, the plugin watches the load for this long.
        self._file.write_bytes(values.tobytes())
        rank.ask(f'load {buffer} "{self._file}"')

    def get(self, rank, buffer):
        rank.ask(f'save {buffer} "{self._file}"')
        return np.fromfile(self._file, np.uint8)

    def queue_all_reduce(self, communicator, kind, count, ranks=None):
        """Sum `sample(kind, count, place)` of each member in a buffer named as the communicator."""
        ranks = ranks or self.ranks
        for place, rank in enumerate(ranks):
            self.put(rank, communicator, sample(kind, count, place))
        ask_all(ranks, f"all_reduce {communicator} {communicator} {nccl_type(kind)}")

    def checked_sum(self, communicator, kind, count, ranks=None):
        """Return the bytes of that sum, after checking them on every member."""
        first, *others = [self.get(rank, communicator) for rank in ranks or self.ranks]
        assert_is_ring_sum(first, [sample(kind, count, place) for place in range(1 + len(others))])
        for other in others:
            assert_same_bytes(other, first)
        return first

    def all_reduce(self, communicator, kind, count):
        self.queue_all_reduce(communicator, kind, count)
        ask_all(self.ranks, "run")
        return self.checked_sum(communicator, kind, count)

    def queue_send(self, sender, receiver, values):
        """Send between the buffers named data, on the communicator named world."""
        self.put(sender, "data", values)
        receiver.ask(f"zeros data {values.nbytes}")
        sender.tell(f"group world send {receiver.index} data")
        receiver.ask(f"group world recv {sender.index} data")
        sender.answer()

    def finish(self, network):
        """Let the processes end, and check which transport all their connections have used."""
        for rank in self.ranks:
            rank.finish()
            assert rank.networks() == {network}
            announces = re.search(
                r'^gradwire: .* is in use|^\{"gradwire":', rank.log(), re.MULTILINE
            )
            assert bool(announces) == (network == "gradwire")


def nccl_type(kind):
    return "f32" if kind == "autocast" else kind


@functools.cache
def sample(kind, count, seed):
    """Values like gradients, with a run of zeros; or random bytes for u8."""
    generator = np.random.default_rng([seed, count])
    if kind == "u8":
        return generator.integers(256, size=count, dtype=np.uint8)
    values = generator.standard_normal(count, np.float32) / 100
    values[count // 3 : count // 2] = 0
    if kind == "autocast":
        values = values.astype(ml_dtypes.bfloat16)
    return values.astype(TYPES[nccl_type(kind)])


def assert_same_bytes(found, expected):
    found, expected = found.view(np.uint8), expected.view(np.uint8)
    assert found.size == expected.size
    wrong = np.flatnonzero(found != expected)
    assert wrong.size == 0, f"{wrong.size} of {found.size} bytes differ, first at {wrong[0]}"


def assert_is_ring_sum(found, terms):
    """Each element is summed once around the ring, and NCCL chooses at which rank that starts."""
    bits = f"u{terms[0].itemsize}"
    is_right = np.zeros(terms[0].size, bool)
    for start in range(len(terms)):
        total = functools.reduce(np.add, terms[start:] + terms[:start])
        is_right |= total.view(bits) == found.view(bits)
    wrong = np.flatnonzero(~is_right)
    assert wrong.size == 0, f"{wrong.size} of {is_right.size} sums are wrong, first at {wrong[0]}"


def plan(rank):
    """NCCL's log of the topology, rings, trees, cost model and choice for each operation."""
    starts = r"=== System|\+ NET|Pattern |Channel \d+/\d\d|Ring \d|Trees |\d+ coll ch|AllReduce"
    lines = re.findall(rf"NCCL INFO +((?:{starts}).*)", rank.log())
    assert any(line.startswith("Trees") for line in lines)
    return lines


def protocols(rank):
    """The protocols that NCCL has chosen for all-reduces. Only rank 0 logs them."""
    return set(re.findall(r"Algo RING proto (\w+)", rank.log()))


def last_record(rank):
    """The rank must report in JSON."""
    return json.loads(re.findall(r'\{"gradwire":.*', rank.log())[-1])


def reported_share(rank):
    """The bytes on the wire as a share of NCCL's."""
    record = last_record(rank)
    return record["wire_bytes"] / record["sent_bytes"]


def warnings(rank):
    return re.findall(r"NCCL WARN (.*)", rank.log())
