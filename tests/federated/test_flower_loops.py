"""A strategy is compressed whichever calls its loop makes, and whenever the replies come."""

import gc
import itertools
import time
import weakref

import gradwire
import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Strategy
from gradwire.integrations.flower import GradwireStrategy, gradwire_mod

from testbed.local_grid import LocalGrid

WEIGHTS, UPDATE = np.random.default_rng(0).normal(size=(2, 128, 256)).astype(np.float32)
UPDATE *= 1e-4
NOTHING = "has compressed nothing"


def record(values):
    return ArrayRecord({"w": Array(values)})


def weights_of(message):
    return message.content["arrays"].to_numpy_ndarrays()[0]


def train(message, context):
    arrays = record(weights_of(message) + UPDATE * (1 + context.node_config["partition-id"]))
    metrics = MetricRecord({"num-examples": 1})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


def make_grid(mods=(gradwire_mod,), kind=LocalGrid):
    app = ClientApp(mods=list(mods))
    app.train()(train)
    return kind(app, 3)


class SlowGrid(LocalGrid):
    """Every third pull brings a reply: the newest of those that it asks for."""

    pulls = 0

    def pull_messages(self, reply_to_message_ids=None):
        self.pulls += 1
        ready = super().pull_messages(reply_to_message_ids)
        pulled = [ready.pop()] if ready and self.pulls % 3 == 0 else []
        self.replies += ready
        return pulled


def request(node, values=WEIGHTS, **options):
    return Message(RecordDict({"arrays": record(values)}), node, "train", **options)


def gather(pull, ids):
    """The replies in the order of the ids."""
    found = dict.fromkeys(ids)
    for _ in range(100):
        for reply in pull(one for one, reply in found.items() if reply is None):
            assert found[reply.metadata.reply_to_message_id] is None
            found[reply.metadata.reply_to_message_id] = reply
        if all(found.values()):
            return list(found.values())
    raise TimeoutError


def custom(loop, spec="lossless"):
    class Custom(FedAvg):
        def start(self, grid):
            return loop(grid)

    return GradwireStrategy(Custom(), spec)


def averaging(exchange):
    def loop(grid):
        weights = WEIGHTS
        for _ in range(4):
            replies = exchange(grid, [request(node, weights) for node in grid.get_node_ids()])
            weights = np.mean([weights_of(reply) for reply in replies], axis=0)
        return weights

    return loop


def in_one_call(grid, messages):
    return grid.send_and_receive(messages=iter(messages), timeout=60)


def all_at_once(grid, messages):
    return gather(grid.pull_messages, grid.push_messages(iter(messages)))


def one_by_one(grid, messages):
    ids = [one for message in messages for one in grid.push_messages(messages=[message])]
    return gather(lambda ids: grid.pull_messages(reply_to_message_ids=ids), ids)


def without_a_filter(grid, messages):
    return gather(lambda _: grid.pull_messages(), grid.push_messages(messages))


POLLING = [all_at_once, one_by_one, without_a_filter]
EXCHANGES = [(in_one_call, LocalGrid), *itertools.product(POLLING, [LocalGrid, SlowGrid])]


def test_the_grid_has_no_other_call_that_carries_messages():
    coded = {"send_and_receive", "push_messages", "pull_messages"}
    others = {"run", "set_run", "create_message", "get_node_ids", "get_nodes"}
    assert {name for name in vars(Grid) if not name.startswith("_")} == coded | others


@pytest.mark.parametrize("start", [GradwireStrategy.start, Strategy.start])
@pytest.mark.parametrize(("spec", "share"), [("lossless", 1 / 2), ("qsgd", 1 / 4)])
def test_flowers_own_loop_sends_fewer_bytes(start, spec, share, caplog):
    """A delta of these updates takes about 13 of 32 bits, and qsgd at most 8."""
    plain, coded = make_grid(mods=()), make_grid()
    FedAvg(fraction_evaluate=0.0).start(plain, record(WEIGHTS))
    start(GradwireStrategy(FedAvg(fraction_evaluate=0.0), spec), coded, record(WEIGHTS))
    assert sum(coded.uploads) < share * sum(plain.uploads)
    assert sum(coded.downloads[3:]) < sum(plain.downloads[3:]) / 2
    assert NOTHING not in caplog.text


@pytest.mark.parametrize(("exchange", "kind"), EXCHANGES)
def test_a_custom_loop_gets_the_same_weights_from_fewer_bytes(exchange, kind, caplog):
    plain, coded, loop = make_grid((), kind), make_grid(kind=kind), averaging(exchange)
    assert custom(loop).start(coded).tobytes() == loop(plain).tobytes()
    assert len(coded.uploads) == len(plain.uploads)
    assert sum(coded.uploads) < sum(plain.uploads) / 2
    assert sum(coded.downloads[3:]) < sum(plain.downloads[3:]) / 2
    assert NOTHING not in caplog.text


@pytest.mark.parametrize(("exchange", "kind"), EXCHANGES)
def test_the_calls_do_not_change_a_lossy_run(exchange, kind):
    spec = "randomk(keep=0.125,start=1,warmup=1,schedule=0.5)"
    found = custom(averaging(exchange), spec).start(make_grid(kind=kind))
    assert found.tobytes() == custom(averaging(in_one_call), spec).start(make_grid()).tobytes()


@pytest.mark.parametrize(("exchange", "kind"), EXCHANGES)
def test_a_repeated_message_is_answered_under_its_first_id(exchange, kind):
    def forget(message, context, call_next):
        context.state.clear()
        return call_next(message, context)

    def checked(grid, messages):
        replies = exchange(grid, messages)
        ids = [message.metadata.message_id for message in messages]
        assert [reply.metadata.reply_to_message_id for reply in replies] == ids
        return replies

    strategy = custom(averaging(checked))
    found = strategy.start(make_grid([forget, gradwire_mod], kind))
    assert found.tobytes() == averaging(exchange)(make_grid((), kind)).tobytes()
    assert strategy.stats().resent == 3 * 3


def test_replies_to_earlier_rounds_may_be_pulled_late_and_in_any_order():
    def loop(grid):
        ids = []
        for scale in range(1, 5):
            ids += grid.push_messages([request(100, WEIGHTS * scale)])
            if scale == 2:
                assert grid.pull_messages(ids) == []
        replies = gather(grid.pull_messages, ids) + all_at_once(grid, [request(100, WEIGHTS * 4)])
        return [weights_of(reply).tobytes() for reply in replies]

    grid, strategy = make_grid(kind=SlowGrid), custom(loop)
    assert strategy.start(grid) == loop(make_grid((), SlowGrid))
    assert strategy.stats().resent == 0
    assert grid.downloads[-1] < grid.downloads[0] / 20  # The client holds these weights.


def test_a_message_may_be_pushed_twice_and_gets_other_random_numbers():
    def loop(grid):
        message = request(100)
        ids = [*grid.push_messages([message]), *grid.push_messages([message])]
        return [weights_of(reply) != WEIGHTS for reply in gather(grid.pull_messages, ids)]

    first, second = custom(loop, "randomk(keep=0.125)").start(make_grid())
    assert (first & second).sum() < first.sum() / 2  # An eighth is expected.


def test_a_reply_after_the_ttl_is_an_error_and_not_a_frame():
    def loop(grid):
        ids = grid.push_messages([request(100, ttl=0.001)])
        time.sleep(0.01)
        return gather(grid.pull_messages, ids + grid.push_messages([request(101)]))

    late, timely = custom(loop).start(make_grid())
    assert "late reply" in late.error.reason
    assert weights_of(timely).tobytes() == (WEIGHTS + 2 * UPDATE).tobytes()


class LosingGrid(LocalGrid):
    """The last node never answers."""

    def push_messages(self, messages):
        ids = super().push_messages(messages)
        self.replies = [reply for reply in self.replies if reply.metadata.src_node_id != 102]
        return ids


def test_flowers_own_loop_does_not_keep_the_weights_of_unanswered_rounds():
    def count(_, arrays):
        gc.collect()
        assert sum(model() is not None for model in models) <= 2
        models.append(weakref.ref(arrays["w"]))

    models, strategy = [], GradwireStrategy(FedAvg(fraction_evaluate=0.0))
    strategy.start(make_grid(kind=LosingGrid), record(WEIGHTS), 6, timeout=0.2, evaluate_fn=count)
    assert strategy.stats().upload_original_bytes == 6 * 2 * record(WEIGHTS).count_bytes()


@pytest.mark.parametrize("rounds", [1, 9])
def test_a_silent_node_does_not_hide_that_no_client_has_the_mod(rounds):
    grid, strategy = make_grid((), LosingGrid), GradwireStrategy(FedAvg(fraction_evaluate=0.0))
    with pytest.raises(gradwire.UnsupportedError, match="gradwire_mod"):
        strategy.start(grid, record(WEIGHTS), rounds, timeout=0.2)
    assert len(grid.downloads) == 3


def test_a_client_without_the_mod_does_not_end_the_run_by_answering_first():
    def all_but_the_last(message, context, call_next):
        if context.node_id == 102:
            return call_next(message, context)
        return gradwire_mod(message, context, call_next)

    strategy = custom(lambda grid: all_at_once(grid, map(request, grid.get_node_ids())))
    replies = strategy.start(make_grid([all_but_the_last], SlowGrid))
    assert [reply.has_error() for reply in replies] == [False, False, True]


def test_a_loop_on_another_grid_is_reported_but_no_rounds_are_not(caplog, monkeypatch):
    GradwireStrategy(FedAvg()).start(make_grid(), record(WEIGHTS), 0)
    GradwireStrategy(FedAvg()).start(make_grid(), record(WEIGHTS), num_rounds=0)
    assert NOTHING not in caplog.text
    grid = make_grid()
    for _ in range(2):
        custom(lambda _: averaging(all_at_once)(grid)).start(grid)
        assert caplog.text.count(NOTHING) == 1
        monkeypatch.setenv("GRADWIRE_DISABLE", "1")
