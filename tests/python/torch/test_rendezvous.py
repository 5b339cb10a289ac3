"""Meeting in a store that outlives restarts, and following the group's time-out."""

import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import gradwire  # noqa: E402
from faults import byte_counts  # noqa: E402
from gradwire.torch import attach  # noqa: E402
from gradwire.torch._comm.link import measure_link  # noqa: E402
from gradwire.torch._comm.peers import Peers  # noqa: E402
from gradwire.torch._comm.rendezvous import NewGroup  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402


@pytest.mark.slow
@pytest.mark.parametrize("arrived", [[0], [1], [0, 1], [1, 2]])
@pytest.mark.parametrize("late", [0, 2])
def test_ranks_connect_after_an_attempt_that_only_some_reached(arrived, late):
    store = dist.HashStore()
    for rank in arrived:
        with pytest.raises(gradwire.TransportError, match="did not join"):
            Peers(NewGroup(store, rank, 3), timedelta(milliseconds=10))

    def restart(rank):
        time.sleep(0.05 if rank == late else 0)
        peers = Peers(NewGroup(store, rank, 3), timedelta(seconds=60))
        return peers, peers.all_gather(torch.tensor(rank)).tolist()

    with ThreadPoolExecutor(3) as pool:
        assert [ranks for _, ranks in pool.map(restart, range(3))] == [[0, 1, 2]] * 3


def test_groups_with_the_same_keys_in_a_store_do_not_meet_each_other():
    store, groups = dist.HashStore(), {0: [0, 1], 1: [0, 1], 2: [2, 3], 3: [2, 3]}

    def join(rank):
        time.sleep(0.2 if rank in (1, 2) else 0)
        peers = Peers(NewGroup(store, rank % 2, 2, groups[rank]), timedelta(seconds=60))
        return peers, peers.all_gather(torch.tensor(rank)).tolist()

    with ThreadPoolExecutor(4) as pool:
        assert [ranks for _, ranks in pool.map(join, range(4))] == list(groups.values())


def check_shared_loopback(rank, world):
    with mock.patch("gradwire.torch._comm.rendezvous._host_identity", return_value=str(rank)):
        peers = Peers(None, None)
    measure_link(peers, 1)
    return peers.all_gather(torch.tensor(rank)).tolist()


def test_containers_that_look_like_hosts_may_share_a_loopback():
    assert successes(run_ranks(check_shared_loopback, 2)) == [[0, 1]] * 2


def test_reading_the_causes_of_a_failure_takes_two_requests_for_any_number_of_ranks():
    peers = Peers(NewGroup(dist.HashStore(), 0, 1), timedelta(seconds=60))
    peers.world, peers.job_ranks = 300, list(range(1000, 1300))
    for peers.rank in range(299, 0, -1):
        peers.publish("out of\nmemory")
    peers.rank, peers._store = 0, mock.Mock(wraps=peers.store)
    causes = peers.causes()
    assert causes.startswith("rank 1299: out of\nmemory; rank 1298:")
    assert causes.endswith("and 295 more ranks")
    assert len(peers.store.method_calls) == 2


def check_raised_timeout(rank, world):
    group = dist.new_group(timeout=timedelta(seconds=60))
    model = DistributedDataParallel(torch.nn.Linear(8, 8), process_group=group)
    dist.barrier()
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=6), group)  # Joining must fit in.
    peers = Peers(group, None)
    attach(model, "lossless")
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=60), group)
    for _ in range(3):  # DDP itself waits for all ranks in the second step
        model(torch.ones(8)).sum().backward()
    with ThreadPoolExecutor(1) as pool:
        time.sleep(7 if rank == 0 else 0)
        gathered = pool.submit(peers.all_gather, torch.tensor(rank))
        model(torch.ones(8)).sum().backward()
        return gathered.result().tolist()


@pytest.mark.realtime
@pytest.mark.slow
def test_a_time_out_that_is_raised_after_attach_holds_for_exchanges_and_collectives():
    assert successes(run_ranks(check_raised_timeout, 2)) == [[0, 1]] * 2


def check_keep_alives(rank, world):
    def connections():
        found = {}
        for number in byte_counts():
            with socket.socket(fileno=os.dup(number)) as own:
                if not own.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                    is_on = bool(own.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
                    found[own.getsockname(), own.getpeername()] = is_on
        return found

    dist.barrier()
    users = connections()
    peers = Peers(None, None)
    before = connections()
    peers.all_true(True)
    measure_link(peers, 1)
    after = connections()
    peers.all_true(True)
    assert {ends: after[ends] for ends in users} == users
    return {is_on for ends, is_on in after.items() if ends not in before}


def test_keep_alives_are_set_on_our_connections_and_on_no_others():
    assert successes(run_ranks(check_keep_alives, 3)) == [{True}] * 3
