"""Weights that a script loads in mid-run, under the front ends that keep a copy of the weights."""

import copy
import io
import itertools
from functools import partial

import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError, GradwireError
from gradwire.torch import DiLoCo, GossipOptimizer, ShardedOptimizer, _compat
from ranks import run_ranks, successes
from torch import nn
from torch.nn.parallel import DistributedDataParallel

PLAIN_OUTER = partial(torch.optim.SGD, lr=2)
SCHEDULES = [{}, {"fragments": 2, "delay": 2}, {"spec": "topk(dense_below=0)"}]


def network(seed=0, dtype=torch.float32):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(16, 16), nn.Linear(16, 16)).to(dtype)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def diloco(model, **options):
    return model, DiLoCo(model, sgd(model), 4, **options)


def train(model, optimizer, *steps):
    for step in range(*steps):
        torch.manual_seed(100 * step + dist.get_rank())
        x = torch.randn(8, 16).to(next(model.parameters()).dtype)
        optimizer.zero_grad()
        (model(x) - x).square().mean().backward()
        optimizer.step()


def flat(model):
    return torch.cat([_compat.values_of(p).flatten() for p in model.parameters()])


def load(model, source):
    model.load_state_dict(source.state_dict())


def write(model, source):
    for p, values in zip(model.parameters(), source.parameters(), strict=True):
        p.data.copy_(values)


def saved(optimizer):
    torch.save(optimizer.state_dict(), file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()))


def check_sync(rank, world):
    for options in SCHEDULES:
        for dtype in (torch.float32, torch.bfloat16):
            model, optimizer = diloco(network(0, dtype), **options)
            for k, (steps, replace) in enumerate([(7, load), (1, load), (4, write), (3, write)]):
                train(model, optimizer, steps)
                replace(model, best := network(k + 1, dtype))
                for _ in range(2):
                    optimizer.sync()
                    assert torch.equal(flat(model), flat(best)), (options, dtype, k)


def check_one_layer(rank, world):
    model, optimizer = diloco(network())
    twin = diloco(network())
    for pair in ((model, optimizer), twin):
        train(*pair, 7)
    load(model[1], best := network(1)[1])
    optimizer.sync()
    twin[1].sync()
    assert torch.equal(flat(model[1]), flat(best))
    assert torch.equal(flat(model[0]), flat(twin[0][0]))


@pytest.mark.parametrize("check", [check_sync, check_one_layer])
def test_sync_keeps_weights_that_all_sites_have_loaded(check):
    successes(run_ranks(check, 2))


def check_training_on(rank, world):
    """The round after a load is the first round of a run that starts from the loaded weights."""
    for replace in (load, write):
        for step in (4, 6):
            model, optimizer = diloco(network(), outer_optimizer=PLAIN_OUTER)
            train(model, optimizer, step)
            replace(model, network(1))
            train(model, optimizer, step, 8)
            fresh = diloco(network(1), outer_optimizer=PLAIN_OUTER)
            train(*fresh, step, 8)
            fresh[1].sync()
            assert torch.equal(flat(model), flat(fresh[0]))

    model, optimizer = diloco(network(), fragments=2, delay=2, outer_optimizer=PLAIN_OUTER)
    train(model, optimizer, 5)  # A round is in flight.
    load(model, network(1))
    optimizer.param_groups[0]["lr"] = 0
    train(model, optimizer, 9)
    assert torch.equal(flat(model), flat(network(1)))


@pytest.mark.parametrize("world", [1, 2])
def test_training_continues_from_loaded_weights(world):
    successes(run_ranks(check_training_on, world))


def check_resuming(rank, world):
    for steps in (0, 1):
        model, optimizer = diloco(network())
        train(model, optimizer, 5)
        load(model, network(1))
        train(model, optimizer, steps)
        resumed = diloco(network(2))
        resumed[1].load_state_dict(saved(optimizer))
        load(resumed[0], model)
        optimizer.sync()
        resumed[1].sync()
        assert torch.equal(flat(resumed[0]), flat(model))


def test_a_checkpoint_remembers_that_weights_were_loaded():
    successes(run_ranks(check_resuming, 2))


def check_clamping(rank, world):
    def train_and_clamp(model, optimizer, *steps):
        for step in range(*steps):
            train(model, optimizer, step, step + 1)
            for parameter in model.parameters():
                parameter.detach().clamp_(-0.2, 0.2)

    for step in (4, 6):
        model, optimizer = diloco(network())
        train_and_clamp(model, optimizer, step)
        resumed = diloco(network(1))
        resumed[1].load_state_dict(saved(optimizer))
        for pair in ((model, optimizer), resumed):
            train_and_clamp(*pair, step, 13)
            pair[1].sync()
        assert torch.equal(flat(resumed[0]), flat(model))


def test_a_loop_that_edits_after_every_step_resumes_bit_for_bit():
    successes(run_ranks(check_clamping, 2))


def check_different_weights(rank, world):
    for sources in ([network(1), None], [network(1), network(2)]):
        model, optimizer = diloco(network())
        train(model, optimizer, 5)
        if sources[rank]:
            load(model, sources[rank])
        before = flat(model)
        with pytest.raises(ArgumentError, match="loaded different values"):
            optimizer.sync()
        assert torch.equal(flat(model), before)
        load(model, network(3))
        optimizer.sync()
        assert torch.equal(flat(model), flat(network(3)))

        if sources[rank]:
            load(model, sources[rank])
        with pytest.raises(GradwireError, match="loaded different values"):
            train(model, optimizer, 4)


def test_weights_that_only_some_sites_have_loaded_are_an_error_on_all():
    successes(run_ranks(check_different_weights, 2))


def check_evaluation(rank, world):
    (model, optimizer), twin = diloco(network()), diloco(network())
    for step in range(10):
        train(model, optimizer, step, step + 1)
        if rank == 0 or step % 2:
            own = copy.deepcopy(model)
            load(model, network(1))
            load(model, own)
    train(*twin, 10)
    optimizer.sync()
    twin[1].sync()
    assert torch.equal(flat(model), flat(twin[0]))


def test_weights_that_are_swapped_in_and_out_again_change_nothing():
    successes(run_ranks(check_evaluation, 2))


def check_writes_without_effect(rank, world):
    def clamp(model):
        for p in model.parameters():
            p.detach().clamp_(-9, 9)

    def swap_one(model):
        model[0].weight.detach().neg_().neg_()

    def write_and_load(model, view=lambda p: p.data):
        own = copy.deepcopy(model)
        view(model[0].weight)[0] = 0  # far from its middle
        view(model[1].weight).mul_(0.5)
        load(model, own)

    edits = [clamp, swap_one, write_and_load, partial(write_and_load, view=torch.detach)]
    for dtype, options in [(torch.bfloat16, {}), (torch.float32, {"fragments": 2, "delay": 1})]:
        results = []
        for edit in [lambda _: None, *edits]:
            model = network(0, dtype)
            optimizer = DiLoCo(model, torch.optim.AdamW(model.parameters()), 4, **options)
            for steps in [(0, 3), (3, 4), (4, 6), (6, 7), (7, 10)]:
                train(model, optimizer, *steps)
                edit(model)
            optimizer.sync()
            optimizer.close()
            results.append(flat(model))
            assert torch.equal(results[-1], results[0]), (dtype, edit)


@pytest.mark.parametrize("world", [1, 2])
def test_writes_that_leave_the_weights_as_they_were_change_no_bit(world):
    successes(run_ranks(check_writes_without_effect, world))


def tagger():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(1000, 8), nn.Linear(8, 10))


def tag(model, optimizer, steps):
    """No batch uses the rows from 900 on."""
    for step in range(steps):
        tokens = torch.randint(900, (32,), generator=torch.manual_seed(10 * step + dist.get_rank()))
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(tokens), tokens % 10).backward()
        optimizer.step()


def load_changed(model, where):
    state = copy.deepcopy(model.state_dict())
    state["0.weight"][where] = 0
    model.load_state_dict(state)


def reload_written(model, where):
    state = model.state_dict()
    state["0.weight"][where] = 0
    model.load_state_dict(state)


def write_seen(model, where):
    model[0].weight.detach()[where] *= 0


def write_unseen(model, where):
    model[0].weight.data[where] = 0


def check_small_changes(rank, world):
    changes = (load_changed, reload_written, write_seen, write_unseen)
    for steps, change in itertools.product((4, 6), changes):
        for where, syncs in [(slice(990, 993), False), ((950, 3), False), ((950, 3), True)]:
            model, optimizer = diloco(tagger())
            tag(model, optimizer, steps)
            change(model, where)
            if syncs:
                optimizer.sync()
            else:
                tag(model, optimizer, 1)
                change(model, 901)  # a second one in the round
            model[1].load_state_dict(model[1].state_dict())
            optimizer.load_state_dict(saved(optimizer))
            tag(model, optimizer, 5)
            optimizer.sync()
            assert not model[0].weight[where].any(), (steps, change, where, syncs)
            assert syncs or not model[0].weight[901].any()
            optimizer.close()


@pytest.mark.slow
def test_a_few_elements_that_all_sites_have_set_are_kept():
    successes(run_ranks(check_small_changes, 2))


def check_small_differences(rank, world):
    for steps in (4, 6):
        model, optimizer = diloco(tagger())
        tag(model, optimizer, steps)
        load_changed(model, (950, rank))
        with pytest.raises(ArgumentError, match="loaded different values"):
            optimizer.sync()


def check_idle_writes(rank, world):
    """They change no bit, although weight decay moves the unused rows alike at all sites."""

    def swap(model):
        for p, own in zip(model.parameters(), copy.deepcopy(model).parameters(), strict=True):
            p.detach().zero_().copy_(own)

    def clamp(model):
        model[0].weight.detach().clamp_(-100, 100)

    results = []
    for edit, steps in [(None, []), (swap, [2, 4, 7]), (clamp, range(8))]:
        model = tagger()
        optimizer = DiLoCo(model, torch.optim.AdamW(model.parameters()), 4)
        for step in range(8):
            if step in steps:
                edit(model)
            tag(model, optimizer, 1)
        results.append((flat(model).tolist(), optimizer.stats().plain_bytes))
    assert results[0] == results[1] == results[2]


def check_target_network(rank, world):
    for options in SCHEDULES:
        model = nn.ModuleList([network(), network(), network().requires_grad_(False)])
        online, target, frozen = model
        optimizer = DiLoCo(model, sgd(online), 4, **options)
        frozen.requires_grad_(True)
        for step in range(11):
            train(online, optimizer, step, step + 1)
            if step in (1, 10):
                load(target, online)
                dist.all_reduce(mean := flat(target) / world)
            if step == 7 and not options:
                torch.testing.assert_close(flat(target), mean)
        optimizer.sync()
        if not options:
            torch.testing.assert_close(flat(target), mean)
        dist.broadcast(first := flat(model), 0)
        assert torch.equal(flat(model), first)


def check_order_of_loading(rank, world):
    model, optimizer = diloco(network())
    train(model, optimizer, 6)
    state, first = saved(optimizer), [copy.deepcopy(model)]
    dist.broadcast_object_list(first)
    resumed = diloco(network(1))
    resumed[1].load_state_dict(state)
    load(resumed[0], first[0])
    for proceed in (resumed[1].step, resumed[1].sync):
        with pytest.raises(ArgumentError, match="load the model first"):
            proceed()
    resumed[1].load_state_dict(state)
    for pair in ((model, optimizer), resumed):
        train(*pair, 6, 9)
    assert torch.equal(flat(resumed[0]), flat(model))


@pytest.mark.parametrize(
    "check",
    [check_small_differences, check_idle_writes, check_target_network, check_order_of_loading],
)
def test_only_loads_that_leave_no_right_result_are_refused(check):
    successes(run_ranks(check, 2))


def check_sites(rank, world):
    from torch.distributed.fsdp import fully_shard

    mesh = dist.device_mesh.init_device_mesh("cpu", (2, 2), mesh_dim_names=("across", "site"))
    replicate = partial(DistributedDataParallel, process_group=mesh.get_group("site"))
    for wrap in (replicate, partial(fully_shard, mesh=mesh["site"])):
        model, optimizer = diloco(wrap(network()))
        best = wrap(network(1))
        train(model, optimizer, 5)
        if rank < 2:
            load(model, best)
        with pytest.raises(ArgumentError, match="loaded different values"):
            optimizer.sync()
        load(model, best)
        optimizer.sync()
        assert torch.equal(flat(model), flat(best))

        train(model, optimizer, 1)
        load(model, best)
        optimizer.param_groups[0]["lr"] = 0
        optimizer.outer_optimizer.state.clear()
        train(model, optimizer, 4)
        assert torch.equal(flat(model), flat(best))

        optimizer.sync()
        if wrap is replicate or rank % 2:  # The element lies in one shard.
            _compat.values_of(next(model.parameters())).data[0, 0] = 7
        expected = flat(model)
        train(model, optimizer, 8)
        assert torch.equal(flat(model), expected)


@pytest.mark.slow
def test_sites_of_several_ranks_keep_loaded_weights():
    successes(run_ranks(check_sites, 4))


def check_other_front_ends(rank, world):
    model = network(0, torch.bfloat16)
    optimizer = ShardedOptimizer(torch.optim.SGD, model.parameters(), lr=0.1)
    train(model, optimizer, 3)
    load(model, best := network(1, torch.bfloat16))
    optimizer.param_groups[0]["lr"] = 0
    train(model, optimizer, 2)
    assert torch.equal(flat(model), flat(best))

    for steps in (0, 8):
        optimizer = GossipOptimizer(sgd(model := network()))
        train(model, optimizer, 3)
        load(model, network(1))
        optimizer.param_groups[0]["lr"] = 0
        train(model, optimizer, steps)
        optimizer.average()
        # Rounds preserve the mean, but for rounding weights below 1/2 twice in each.
        torch.testing.assert_close(flat(model), flat(network(1)), rtol=0, atol=steps * 2**-24)


def test_gossip_and_the_sharded_optimizer_keep_loaded_weights():
    successes(run_ranks(check_other_front_ends, 2))
