import contextlib
import functools
import socket
from typing import NamedTuple

import pytest
from nccl.jobs import Job

from testbed import links


@pytest.fixture
def start(tmp_path_factory):
    """Starts a Job. Its logs stay in pytest's temporary folder."""
    with contextlib.ExitStack() as cleanup:

        def start(*arguments, **options):
            return cleanup.enter_context(Job(tmp_path_factory.mktemp("job"), *arguments, **options))

        yield start


@pytest.fixture(params=[0, 16], ids=["real cores", "handed over"])
def start_either(request, start):
    """Starts a Job on this machine's cores, and then on so many that the work is handed over."""
    return functools.partial(start, idle_cores=request.param)


class Hosts(NamedTuple):
    variables: dict
    prefixes: list | None
    names: list
    addresses: list


@pytest.fixture
def two_hosts():
    """Creates hosts with their own names and addresses, or uses loopback where that needs root."""
    with contextlib.ExitStack() as cleanup:

        def create(passes=None):
            try:
                spaces = cleanup.enter_context(links.network(links.Link(10_000, 0), 2, passes))
            except (OSError, RuntimeError) as error:
                if passes:
                    pytest.skip(f"needs root and network namespaces: {error}")
                return Hosts({}, None, [socket.gethostname()] * 2, ["127.0.0.1"] * 2)
            return Hosts(
                {"NCCL_SOCKET_IFNAME": links.INTERFACE},
                [links.on_host(space, host) for host, space in enumerate(spaces)],
                ["host0", "host1"],
                [links.address(0), links.address(1)],
            )

        yield create
