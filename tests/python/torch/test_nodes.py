"""Nodes of several ranks: finding them, the bits, the bytes between them, and failures."""

import logging
import os
import signal
import struct
from types import SimpleNamespace

import gradwire
import gradwire.torch
import pytest
import torch
import torch.distributed as dist
from faults import byte_counts, on_segment, set_timeout
from gradwire.torch import DiLoCo, ShardedOptimizer, attach
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._session import gloo_order
from lossy_training import bits, loss_of, make_module, train, wrapped
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

LAYOUTS = [
    ([0, 0, 1, 1], torch.bfloat16),
    ([0, 1, 0, 1, 1], torch.float32),
    ([0, 0, 0, 1, 2, 2], torch.bfloat16),
]


def wide(dtype):
    torch.manual_seed(5)
    layers = [nn.Linear(32, 256), nn.Tanh(), nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 8)]
    return nn.Sequential(*layers).to(dtype)


def sharded(dtype, **options):
    model = wide(dtype)
    for module in (model[0], model[2], model):
        fully_shard(module, **options)
    return model


def assert_less_than_a_ring(stats):
    totals = torch.tensor([stats.between_nodes.sent_bytes, stats.between_nodes.ring_bytes])
    dist.all_reduce(totals)
    assert 0 < totals[0] < totals[1]


def check_front_ends(rank, world, layout, dtype):
    """Each runs once as a single node and once on the layout."""

    def ddp(spec):
        model = DistributedDataParallel(wide(dtype), bucket_cap_mb=0.1)
        state = spec and attach(model, spec)
        train(model, rank, range(3), plain=True)
        return bits(model), state

    def fsdp(spec, **options):
        model = sharded(dtype)
        state = spec and attach(model, spec, **options)
        train(model, rank, range(3), plain=True)
        return [p.to_local().tolist() for p in model.parameters()], state

    def zero():
        optimizer = ShardedOptimizer(torch.optim.SGD, (model := wide(dtype)).parameters(), lr=0.1)
        train(model, rank, range(3), plain=True, optimizer=optimizer)
        return bits(model), optimizer

    def diloco():
        inner = torch.optim.SGD((model := wide(dtype)).parameters(), lr=0.1)
        outer = DiLoCo(model, inner, sync_every=2, spec="lossless")
        train(model, rank, range(4), plain=True, optimizer=outer)
        return bits(model), outer

    runs = [
        (ddp(None), lambda: ddp("lossless")),
        (ddp("qsgd"), lambda: ddp("qsgd")),
        (ddp("dgc"), lambda: ddp("dgc")),
        (fsdp(None), lambda: fsdp("lossless")),
        (fsdp(None), lambda: fsdp("lossless", gather="delta")),
        (zero(), zero),
        (diloco(), diloco),
    ]
    os.environ["GRADWIRE_NODE"] = f"node{layout[rank]}"
    for (expected, alone), run in runs:
        found, state = run()
        assert found == expected
        assert_less_than_a_ring(state.stats())
        assert not alone or alone.stats().between_nodes == gradwire.torch.BetweenNodes(0, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("layout", "dtype"), LAYOUTS)
@pytest.mark.exhaustive(except_for=["layout0-dtype0"])
def test_front_ends_keep_their_bits_and_send_less_than_a_ring(layout, dtype):
    successes(run_ranks(check_front_ends, len(layout), layout, dtype))


def check_backend(rank, world):
    os.environ["GRADWIRE_NODE"] = str(rank // 2)
    gradwire.torch.register_backend(min_bytes=1)
    group = dist.new_group(backend="gradwire")
    expected = torch.randn(30001, generator=torch.Generator().manual_seed(rank)).bfloat16()
    dist.all_reduce(found := expected.clone(), group=group)
    dist.all_reduce(expected)
    assert torch.equal(found, expected)
    assert_less_than_a_ring(gradwire.torch.stats(group))


@pytest.mark.slow
def test_the_backend_takes_the_routes():
    successes(run_ranks(check_backend, 4))


def check_hsdp(rank, world):
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("nodes", "shards"))
    plain, model = (sharded(torch.bfloat16, mesh=mesh) for _ in range(2))
    state = attach(model, "lossless", nodes=[0, 0, 1, 1])
    assert train(model, rank, range(3), plain=True) == train(plain, rank, range(3), plain=True)
    stats = state.stats()
    assert stats.all_gather.payload_bytes > stats.all_gather.original_bytes
    assert stats.between_nodes.size_fraction < 0.9


@pytest.mark.slow
def test_hsdp_codes_only_between_nodes():
    successes(run_ranks(check_hsdp, 4))


def check_detection(rank, world):
    messages = []
    logger = logging.getLogger("gradwire.torch")
    logger.setLevel(logging.INFO)
    logger.addFilter(lambda record: messages.append(record.getMessage()))
    for variable in ("GROUP_RANK", "NODE_RANK", "SLURM_NODEID", "GRADWIRE_NODE"):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(variable, "3" if rank == 1 else "0")
            attach(wrapped(), "lossless")
            attach(wrapped(), "lossless", nodes=["a", "a", "b", "b"])
    attach(wrapped(), "none")
    group = dist.new_group([0, 2, 3])
    if rank != 1:
        attach(wrapped(process_group=group), "lossless", nodes=[0, 0, 1, 1])
    return messages


@pytest.mark.slow
def test_rank_0_logs_the_nodes_that_launchers_or_users_name():
    first, *others = successes(run_ranks(check_detection, 4))
    assert others == [[], [], []]
    assert [message.split("; rank 0 is at 127.0.0.1 (lo, ")[0] for message in first] == [
        *["4 ranks on 2 nodes (0,2-3; 1)", "4 ranks on 2 nodes (0-1; 2-3)"] * 4,
        "4 ranks on 1 node (0-3)",
        "3 ranks on 2 nodes (0; 1-2)",
    ]
    assert "link between nodes: " in first[0]


def check_disagreement(rank, world):
    for nodes, words in [
        ([0, 0, 1] if rank else [0, 1, 1], r"rank 0 has nodes \[0, 1, 1\]; rank 1 has nodes"),
        ([0, 0, 1] if rank else None, "rank 0 has detected nodes"),
        ([0, 1], "each of the job's 3 ranks"),
        ("abc", "each of the job's 3 ranks"),
    ]:
        with pytest.raises(gradwire.ArgumentError, match=words):
            attach(wrapped(), "lossless", nodes=nodes)
    if rank == 2:
        os.environ["GRADWIRE_NODE"] = "a"
    with pytest.raises(gradwire.ArgumentError, match="set on rank 2 but not on rank 0"):
        attach(wrapped(), "lossless")


@pytest.mark.slow
def test_ranks_that_disagree_on_the_nodes_all_get_an_error():
    successes(run_ranks(check_disagreement, 3))


def check_forwarder(rank, world, spec, fault):
    """Rank 3 fails at the first message that it has to forward from rank 1 to rank 2."""
    model = wrapped()
    state = attach(model, spec, nodes=[0, 0, 1, 1])
    train(model, rank, range(2), plain=True)
    dist.all_gather_object(pids := [None] * world, os.getpid())
    survivors = dist.new_group([0, 1, 2])
    before, injected = bits(model), []

    def fail_once(peer, data):
        length, hop = struct.unpack_from("<8xIxB", data)
        if injected or not hop:
            return
        if fault == "damage" and (rank, peer) == (2, 3) and length > 32:
            injected.append(fault)
            data[48] ^= 4
        elif fault != "damage" and (rank, peer) == (3, 1):
            injected.append(fault)
            os.kill(os.getpid(), getattr(signal, fault))

    on_segment(pytest.MonkeyPatch(), fail_once)
    if fault == "SIGSTOP":
        set_timeout(state, 2)
    for step in range(2, 50):  # until a forwarded message is the first of its segment
        try:
            train(model, rank, range(step, step + 1), plain=True)
        except RuntimeError as error:
            message = str(error)
            break
        before = bits(model)
    assert bits(model) == before
    if fault == "SIGSTOP" and rank < 3:
        dist.barrier(survivors)
        os.kill(pids[3], signal.SIGCONT)
    return message


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["lossless", "topk(way=gather)"])
@pytest.mark.parametrize("fault", ["SIGKILL", "SIGSTOP", "damage"])
def test_a_fault_of_a_forwarding_rank_is_an_error_on_all(spec, fault):
    results = run_ranks(check_forwarder, 4, spec, fault)
    for message in successes(results[:3] if fault == "SIGKILL" else results):
        assert "no gradient of this step is valid" in message
        assert fault != "damage" or "checksum does not match" in message


def check_connections(rank, world):
    model = DistributedDataParallel(make_module())
    attach(model, "qsgd", nodes=[r // 3 for r in range(world)])
    dist.barrier()
    before = len(byte_counts()), len(os.listdir("/proc/self/task"))
    dist.barrier()
    loss_of(model, rank, 0).backward()
    dist.barrier()
    added = len(byte_counts()) - before[0], len(os.listdir("/proc/self/task")) - before[1]
    dist.barrier()  # A rank that returns closes its connections.
    return added


@pytest.mark.slow
def test_sockets_follow_the_peers_of_the_routes_and_need_no_threads():
    assert successes(run_ranks(check_connections, 9)) == [(2 * (2 + 2), 0)] * 9


def test_the_order_probe_holds_a_bounded_number_of_values(monkeypatch):
    sizes, probe_values = [], gloo_order.probe_values

    def counting(rank, span, dtype):
        sizes.append(len(span))
        return probe_values(rank, span, dtype)

    monkeypatch.setattr(gloo_order, "probe_values", counting)
    alone = SimpleNamespace(rank=3, world=256, all_reduce=lambda _: None, all_true=bool)
    assert not gloo_order.adds_like_gloo(alone)  # nothing was added
    assert sum(sizes) < 2**21


def test_ring_bytes_add_up_to_those_of_a_ring():
    def total(layout):
        return sum(Nodes(layout, rank).ring_bytes(8000) for rank in range(len(layout)))

    assert total([0] * 4 + [1] * 4) == 2 * 14000
    assert total([0, 1] * 4) == 8 * 14000
    assert total([0] * 8) == 0
