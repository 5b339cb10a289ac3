"""What `auto` compresses on real sockets while the link's bandwidth changes."""

import contextlib
import subprocess
import sys
from collections import deque

import ml_dtypes
import numpy as np
import pytest
from nccl.jobs import install_once

from testbed import ROOT
from testbed.links import Link, adjustable_network
from testbed.nccl import scenarios
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN, RELEASE

pytestmark = pytest.mark.realtime
VALUES = 6_000_000
#: The values compress to 0.68.
COMPRESSED, UNCOMPRESSED = 0.72, 0.9


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    paths = [tmp_path_factory.mktemp("input") / "values" for _ in range(2)]
    for seed, path in enumerate(paths):
        values = np.random.default_rng(seed).standard_normal(VALUES, np.float32)
        path.write_bytes(values.astype(ml_dtypes.bfloat16).tobytes())
    return paths


@pytest.fixture
def size_fractions(name, files):
    """Sets the bandwidth of a running job and yields its steps. Spare ones allow for a busy CPU."""
    install_once(RELEASE)
    scenario = scenarios.SCENARIOS[name]
    # The default burst holds all that a rank sends in a small collective. Ranks that wait for a
    # core let it refill each time, and then the link delays nothing. This one holds one packet.
    burst = {"burst_kib": 70} if scenario.collective_bytes < 2**20 else {}
    with contextlib.ExitStack() as cleanup:
        try:
            network = adjustable_network(scenario.routed, **burst)
            spaces, set_bandwidth = cleanup.enter_context(network)
        except (OSError, RuntimeError) as error:
            pytest.skip(f"needs root and network namespaces: {error}")
        contender = Contender.parse("gradwire", PLUGIN)
        job = cleanup.enter_context(scenarios.start_job(scenario, contender, spaces, files))

        def run(link, steps):
            set_bandwidth(Link.parse(link))
            return (scenarios.run_step(scenario, job) / (4 * VALUES) for _ in range(steps))

        yield run


def settles(outcomes):
    """Ten of eleven steps in a row must be right. A coin achieves that in 5% of runs of 30."""
    recent = deque(maxlen=11)
    for outcome in outcomes:
        recent.append(outcome)
        if sum(recent) == 10:
            return True
    return False


@pytest.mark.parametrize("name", ["default", "4-sockets", "16-sockets", "8-channels", "router"])
def test_compression_stops_on_a_fast_link_and_resumes_on_a_slow_one(name, size_fractions):
    assert settles(fraction < COMPRESSED for fraction in size_fractions("500mbit", 30))
    # A receiver that waits for a core looks like a slow link, so this may take more steps.
    assert settles(fraction > UNCOMPRESSED for fraction in size_fractions("100gbit", 200))
    assert settles(fraction < COMPRESSED for fraction in size_fractions("500mbit", 30))


@pytest.mark.parametrize("name", ["small", "router-small"])
def test_small_collectives_are_compressed_on_a_slow_link(size_fractions):
    assert settles(fraction < COMPRESSED for fraction in size_fractions("500mbit", 30))


def test_max_sends_a_tenth_of_changed_weights_in_a_twenty_fifth_of_the_bytes(two_hosts):
    if two_hosts().prefixes is None:
        pytest.skip("needs root and network namespaces")
    command = [sys.executable, "-m", "bench.nccl.deltas", "--link=10gbit", "--compress=max"]
    row = subprocess.check_output(command, cwd=ROOT, text=True).strip().splitlines()[-1].split("|")
    assert float(row[4]) < 0.04
