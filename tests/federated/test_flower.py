"""The mod and the wrapper with Flower's own apps, strategies and serialization, in one process."""

import os
import random

import gradwire
import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.common.serde import context_from_proto, context_to_proto
from flwr.serverapp.strategy import FedAdam, FedAvg, FedMedian, Strategy
from gradwire.integrations.flower import GradwireStrategy, _state, gradwire_mod

from testbed.local_grid import LocalGrid
from testbed.specs import lossy_specs

rng = np.random.default_rng(0)
MODEL = {
    "weight": rng.normal(size=(64, 256)).astype(np.float32),
    "bias": rng.normal(size=64).astype(np.float32),
    "half": rng.normal(size=(8, 8)).astype(np.float16),
    "double": np.asfortranarray(rng.normal(size=(8, 16))),
    "scale": np.array(2, np.float32),
    "empty": np.zeros((0, 3), np.float32),
    "gradwire": np.array(7),
}
UPDATE = rng.normal(0, 0.01, (16, 32)).astype(np.float32)


def record(tensors):
    return ArrayRecord({name: Array(np.asarray(values)) for name, values in tensors.items()})


def bits(arrays):
    return [(name, a.dtype, a.shape, a.numpy().tobytes()) for name, a in arrays.items()]


def answer(message, **records):
    metrics = MetricRecord({"num-examples": message.metadata.dst_node_id})
    return Message(RecordDict({**records, "metrics": metrics}), reply_to=message)


def train(message, context):
    """Empties the record, and casts to the model's dtypes as `load_state_dict` does."""
    rng = np.random.default_rng([context.node_id, message.content["config"]["server-round"]])
    received = message.content["arrays"].to_numpy_ndarrays()
    message.content["arrays"].clear()
    trained = {
        name: np.asarray(values + rng.normal(0, 1e-4, values.shape), MODEL[name].dtype)
        for name, values in zip(MODEL, received, strict=True)
    }
    return answer(message, trained=record(trained))


def add_update(message, context):
    values = message.content["arrays"]["w"].numpy()
    return answer(message, arrays=record({"w": values + UPDATE.astype(values.dtype)}))


def serialize_state(message, context, call_next):
    context.state = context_from_proto(context_to_proto(context)).state
    return call_next(message, context)


def make_grid(train=train, mods=(gradwire_mod,), clients=3):
    app = ClientApp(mods=[serialize_state, *mods])
    app.train()(train)
    app.evaluate()(lambda message, _: answer(message))
    return LocalGrid(app, clients)


class Collect(FedAvg):
    """Keeps the replies and leaves the weights unchanged."""

    def __init__(self):
        super().__init__(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
        self.replies = []

    def aggregate_train(self, server_round, replies):
        self.replies += replies
        return None, None


def replies_of(grid, arrays, spec="lossless", rounds=1, **options):
    strategy = GradwireStrategy(Collect(), spec, **options)
    strategy.start(grid, arrays, rounds)
    return strategy.strategy.replies


def updates_of(spec, rounds, grid=None, dtype=np.float32):
    """What the server sees of a client whose update is always UPDATE."""
    grid = grid or make_grid(add_update, clients=1)
    replies = replies_of(grid, record({"w": np.ones_like(UPDATE, dtype)}), spec, rounds)
    return np.stack([reply.content["arrays"]["w"].numpy() - 1 for reply in replies])


@pytest.mark.parametrize(
    ("kind", "start"),
    [
        (FedAvg, GradwireStrategy.start),
        (FedAdam, GradwireStrategy.start),
        (FedMedian, Strategy.start),  # the loop of an enclosing wrapper
    ],
)
def test_lossless_is_bit_identical_with_sampling_and_restarts(kind, start):
    def restart_all(server_round, _):
        if server_round == 2:
            for context in grid.contexts.values():
                context.state.clear()

    options = {"fraction_train": 0.6, "fraction_evaluate": 0.4}
    random.seed(0)
    plain = kind(**options).start(make_grid(mods=(), clients=5), record(MODEL), 4)
    random.seed(0)
    grid, strategy = make_grid(clients=5), GradwireStrategy(kind(**options))
    result = start(strategy, grid, record(MODEL), 4, evaluate_fn=restart_all)
    assert list(result.arrays) == list(MODEL)
    assert bits(result.arrays) == bits(plain.arrays)
    traffic = strategy.stats()
    assert traffic.resent > traffic.rejected == 0
    assert 0 < traffic.upload_bytes < 0.5 * traffic.upload_original_bytes  # 13 of 32 bits


def test_only_new_and_unsampled_clients_get_full_frames():
    grid, strategy = make_grid(), GradwireStrategy(FedAvg())
    a, b, c = grid.contexts
    schedule = [[a, b], [a, c], [a, b], []]

    def choose_nodes(server_round, _):
        grid.get_node_ids = lambda: schedule[server_round]

    strategy.start(grid, record(MODEL), 3, evaluate_fn=choose_nodes)
    kinds = np.array(["same", "delta", "full"])[np.digitize(grid.downloads, [4_000, 40_000])]
    assert kinds.reshape(3, 4).tolist() == [  # two trainings and two evaluations per round
        ["full", "full", "delta", "delta"],
        ["same", "full", "delta", "delta"],
        ["same", "full", "delta", "delta"],
    ]
    traffic = strategy.stats()
    assert traffic.resent == 0
    assert traffic.download_original_bytes >= 12 * record(MODEL).count_bytes()
    assert 0.9 * sum(grid.downloads) < traffic.download_bytes < sum(grid.downloads)


def test_a_client_with_outdated_weights_gets_them_again():
    def lose_second_save(message, context, call_next):
        before, reply = dict(context.state), call_next(message, context)
        if message.content["config"]["server-round"] == 2:
            context.state = RecordDict(before)
        return reply

    strategy = GradwireStrategy(FedAvg(fraction_evaluate=0.0))
    result = strategy.start(make_grid(mods=[lose_second_save, gradwire_mod]), record(MODEL))
    assert bits(result.arrays) == bits(FedAvg().start(make_grid(), record(MODEL)).arrays)
    assert strategy.stats().resent == 3


@pytest.fixture
def state_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    monkeypatch.setattr(_state, "_MOST_CONTEXT_BYTES", 1000)
    return tmp_path / "gradwire"


@pytest.mark.parametrize("spec", ["lossless", "topk(keep=0.05,dense_below=0)"])
def test_a_large_state_is_kept_in_a_file_with_the_same_results(spec, request):
    def run():
        grid, strategy = make_grid(), GradwireStrategy(FedAvg(), spec)
        arrays = strategy.start(grid, record(MODEL), 3).arrays
        assert strategy.stats().resent == 0
        return bits(arrays), max(context_to_proto(c).ByteSize() for c in grid.contexts.values())

    expected, size = run()
    folder = request.getfixturevalue("state_folder")
    folder.mkdir()
    for name in ("expired.gwstate", "foreign"):
        (folder / name).touch()
        os.utime(folder / name, (0, 0))
    found, small_size = run()
    assert found == expected
    assert small_size < 200 < record(MODEL).count_bytes() < size
    assert sorted(path.suffix for path in folder.iterdir()) == ["", *[".gwstate"] * 3]
    assert {path.stat().st_mode & 0o077 for path in folder.glob("*.gwstate")} == {0}


def test_a_client_whose_file_is_lost_or_damaged_gets_the_weights_again(state_folder):
    def damage(server_round, _):
        if server_round == 1:
            lost, cut, _ = state_folder.iterdir()
            lost.unlink()
            cut.write_bytes(cut.read_bytes()[:5000])

    strategy = GradwireStrategy(FedAvg())
    result = strategy.start(make_grid(), record(MODEL), evaluate_fn=damage)
    assert bits(result.arrays) == bits(FedAvg().start(make_grid(mods=()), record(MODEL)).arrays)
    assert strategy.stats().resent == 2


def test_a_state_that_cannot_be_saved_fails_the_reply(state_folder):
    grid = make_grid(clients=2)
    state_folder.touch()
    first, _ = grid.contexts.values()
    first.node_config = {"gradwire-state-dir": str(state_folder.with_name("other"))}
    (failed,) = [reply for reply in replies_of(grid, record(MODEL)) if reply.has_error()]
    assert "Set gradwire-state-dir" in failed.error.reason


def test_a_custom_start_is_compressed_and_only_training_is_lossy():
    other = record({"labels": ["a", "bc"], "complex": [1j], "w": UPDATE, "nan": [np.nan, -0.0]})
    other["foreign"] = Array("bfloat16", (2,), "custom", b"abcd")
    content = RecordDict({"a": record({"w": UPDATE}), "b": other, "c": ConfigRecord({"x": 1})})

    class Query(FedAvg):
        def start(self, grid):
            return grid.send_and_receive(Message(content, n, "query") for n in grid.get_node_ids())

    def negate(message, _):
        message.content["a"]["w"] = Array(-message.content["a"]["w"].numpy())
        return Message(message.content, reply_to=message)

    grid, strategy = make_grid(clients=1), GradwireStrategy(Query(), "topk")
    grid.app.query()(negate)
    (reply,) = strategy.start(grid)
    assert list(reply.content) == list(content) == ["a", "b", "c"]
    assert bits(reply.content["a"]) == bits(record({"w": -UPDATE}))
    assert list(reply.content["b"].items()) == list(other.items())
    assert strategy.stats().upload_bytes > 0


@pytest.mark.parametrize("method", sorted(set(lossy_specs()) - {"delta_dnn"}))
def test_every_method_that_makes_frames_codes_updates(method):
    try:
        gradwire.compress(UPDATE, method=method)
    except gradwire.ArgumentError:
        with pytest.raises(gradwire.ArgumentError, match="cannot code Flower updates"):
            GradwireStrategy(FedAvg(), method)
    else:
        for update in updates_of(method, 2):
            assert np.vdot(update, UPDATE) > 0
            assert not np.array_equal(update, (1 + UPDATE) - 1)


def test_threshold_is_refused_without_its_bound():
    with pytest.raises(gradwire.ArgumentError, match="needs the parameter bound"):
        GradwireStrategy(FedAvg(), "threshold")


def test_dgc_adds_a_momentum_only_if_the_spec_names_one():
    default = updates_of("dgc(keep=0.1)", 4)
    np.testing.assert_array_equal(default, updates_of("dgc(keep=0.1,momentum=0)", 4))
    assert not np.array_equal(default, updates_of("dgc(keep=0.1,momentum=0.9)", 4))


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize("decay", [1, 0.5])
def test_error_feedback_follows_its_definition_and_ends_with_the_run(decay, dtype):
    grid, spec = make_grid(add_update, clients=1), f"topk(keep=0.125,values=f32,decay={decay})"
    for _ in range(2):
        residual = 0
        for update in updates_of(spec, 4, grid, dtype):
            total = UPDATE + decay * residual
            sent = np.where(abs(total) >= np.sort(abs(total), axis=None)[-64], total, 0)
            residual = total - sent
            assert update.dtype == dtype
            np.testing.assert_allclose(update, sent, atol=1e-6)  # five roundings of weights near 1


def test_changes_below_an_error_bound_add_up():
    updates = updates_of("delta_dnn(error=0.05)", 20)
    assert not updates[0].any()
    np.testing.assert_allclose(updates.sum(0), 20 * UPDATE, atol=0.05 + 1e-5)


def test_schedules_count_rounds():
    updates = updates_of("topk(keep=0.125,start=1,warmup=1,schedule=0.5)", 3)
    assert [np.count_nonzero(update) for update in updates] == [512, 256, 64]


def test_random_choices_differ_by_client_and_round():
    updates = updates_of("randomk(keep=0.125)", 2, make_grid(add_update, clients=2))
    assert len({np.flatnonzero(update).tobytes() for update in updates}) == 4


@pytest.mark.parametrize(
    "spec", ["topk(dense_vectors=true)", "efsign(dense_vectors=false)", "delta_dnn", "none"]
)
def test_replies_keep_dtypes_shapes_and_exempt_tensors(spec):
    exact, coded = (
        bits(replies_of(make_grid(), record(MODEL), s, 2)[-1].content["trained"])
        for s in ("lossless", spec)
    )
    assert [tensor[:3] for tensor in coded] == [tensor[:3] for tensor in exact]
    exempt = {"gradwire", "bias", "scale"} if "true" in spec else {"gradwire"}
    assert exempt <= {tensor[0] for tensor in coded if tensor in exact}


LOSSY = ["topk(keep=0.02,values=int8)", "qsgd", "sign", "delta_dnn(error=0.01)"]


def exact_names(spec, sent, returned, key="arrays"):
    """The tensors of a reply that arrive bit for bit in both of two rounds."""
    grid = make_grid(lambda message, _: answer(message, **{key: record(returned)}), clients=1)
    replies = replies_of(grid, record(sent), spec, 2)
    first, second = (set(bits(reply.content[key])) for reply in replies)
    return {tensor[0] for tensor in first & second & set(bits(record(returned)))}


@pytest.mark.parametrize("spec", LOSSY)
@pytest.mark.parametrize("key", ["update", "arrays"])
def test_a_reply_that_is_an_update_arrives_exactly(spec, key):
    sent = {"w": MODEL["weight"][:16, :32], "adapter": np.zeros_like(UPDATE)}
    assert exact_names(spec, sent, dict.fromkeys(sent, UPDATE), key) == set(sent)
    trained = {name: values + UPDATE for name, values in sent.items()}
    assert exact_names(spec, sent, trained, key) == set()


@pytest.mark.parametrize("spec", LOSSY)
def test_small_tensors_scales_and_optimizer_state_arrive_exactly(spec):
    weight = MODEL["weight"][:16, :32]
    sent = dict.fromkeys(["upscale.weight", "weight_scale_inv", "w.exp_avg", "small"], weight)
    returned = {name: values + UPDATE for name, values in sent.items()}
    sent["small"], returned["small"] = weight[:4], returned["small"][:4]
    sent["0"], returned["0"] = np.zeros_like(UPDATE), UPDATE**2  # an unnamed second moment
    sent["1"], returned["1"] = weight / 10, UPDATE  # an update among weights
    assert exact_names(spec, sent, returned) == set(sent) - {"upscale.weight"}
    assert exact_names(spec, sent, returned, "optimizer") == set(sent)


def test_dense_below_overrides_the_limit_for_small_tensors():
    sent = {"w": MODEL["weight"][:4, :32]}
    assert exact_names("topk(dense_below=0)", sent, {"w": sent["w"] + UPDATE[:4]}) == set()


@pytest.mark.parametrize(
    ("spec", "dtype", "start", "step"),
    [
        ("randomk(keep=0.01)", np.float16, 60_000, 1000),  # kept values are scaled by 100
        ("cast(values=f16)", np.float32, 1e7, 1e6),
        ("topk", np.float64, 1e60, 1e59),  # updates are coded in float32
    ],
)
def test_finite_weights_do_not_overflow(spec, dtype, start, step):
    sent = np.sign(UPDATE).astype(dtype) * dtype(start)
    returned = sent + np.sign(sent) * dtype(step)
    grid = make_grid(lambda message, _: answer(message, arrays=record({"w": returned})), clients=1)
    for reply in replies_of(grid, record({"w": sent}), spec, 2):
        # 2^-11, the rounding error of an f16 update, is the largest error that was asked for.
        np.testing.assert_allclose(reply.content["arrays"]["w"].numpy(), returned, rtol=2**-11)


def test_a_nan_fails_one_reply_and_leaves_the_residuals_alone():
    def diverge_once(message, context):
        reply, mask = add_update(message, context), message.content["arrays"]["mask"].numpy()
        mask[0, 0] = np.nan if message.content["config"]["server-round"] == 2 else 0
        reply.content["arrays"]["mask"] = Array(mask)
        return reply

    arrays = record({"w": np.ones_like(UPDATE), "mask": [[0, -np.inf]]})
    _, failed, last = replies_of(make_grid(diverge_once, clients=1), arrays, "topk", 3)
    assert "mask" in failed.error.reason
    assert np.array_equal(last.content["arrays"]["w"].numpy() - 1, updates_of("topk", 2)[1])
    assert last.content["arrays"]["mask"] == arrays["mask"]


def archive(entry, values):
    return gradwire.compress_batch({entry: gradwire.compress(values)}, method="none")


DAMAGE = {
    "bit": (lambda data: data[:99] + bytes([data[99] ^ 1]) + data[100:], "CorruptError"),
    "cut": (lambda data: data[:-9], "TruncatedError"),
    "empty": (lambda _: b"", "TruncatedError"),
    "tensor size": (lambda _: archive("tensor:x", np.zeros(10**6)), "LimitError"),
    "archive size": (lambda _: gradwire.compress_batch({"x": np.zeros(10**6)}), "LimitError"),
    "shape": (lambda _: archive("tensor:weight", MODEL["weight"].T), "differs from the model's"),
    "name": (lambda _: archive("f32:x", UPDATE), "was not sent"),
    "kind": (lambda _: archive("plain:weight", UPDATE), "invalid entry"),
}


@pytest.mark.parametrize("fault", DAMAGE)
def test_a_bad_reply_counts_as_that_clients_failure(fault, caplog):
    def run(change):
        def mod(message, context, call_next):
            reply = call_next(message, context)
            if (
                context.node_config["partition-id"]
                == message.content["config"]["server-round"]
                == 1
            ):
                array = reply.content["trained"]["gradwire"]
                array.data = change(array.data)
            return reply

        strategy = GradwireStrategy(FedAvg(fraction_evaluate=0.0), "topk")
        arrays = strategy.start(make_grid(mods=[mod, gradwire_mod]), record(MODEL), 2).arrays
        return bits(arrays), strategy.stats().rejected

    damage, reason = DAMAGE[fault]
    weights, rejected = run(damage)
    assert rejected == 1
    assert reason in caplog.text
    assert "Received 3 results" in caplog.text.partition("Received 2 results and 1 failures")[2]
    assert run(lambda _: 1 / 0) == (weights, 0)


def test_max_reply_elements_admits_models_that_grow():
    grown = record({"trees": np.arange(100, dtype=np.uint8)})
    grid = make_grid(lambda message, _: answer(message, arrays=grown), clients=1)
    empty = record({"trees": np.zeros(0, np.uint8)})
    for limit, message in [(None, "pass max_reply_elements"), (99, "more than 99 elements")]:
        with pytest.raises(gradwire.UnsupportedError, match=message):
            replies_of(grid, empty, max_reply_elements=limit)
    (reply,) = replies_of(grid, empty, max_reply_elements=100)
    assert bits(reply.content["arrays"]) == bits(grown)


@pytest.mark.parametrize("start", [GradwireStrategy.start, Strategy.start])
def test_the_run_fails_when_its_last_usable_client_is_refused(start):
    def outgrow_in_turn(message, context):
        rounds.append(message.content["config"]["server-round"])
        rows = 16 + (rounds[-1] > 1 + context.node_config["partition-id"])
        return answer(message, arrays=record({"w": np.ones((rows, 32))}))

    rounds, strategy = [], GradwireStrategy(FedAvg(fraction_evaluate=0.0))
    with pytest.raises(gradwire.UnsupportedError, match="pass max_reply_elements"):
        start(strategy, make_grid(outgrow_in_turn), record({"w": np.ones((16, 32))}), 9)
    assert (rounds[-1], strategy.stats().rejected) == (4, 1 + 2 + 3)


def test_the_run_fails_if_no_client_can_encode_its_first_reply():
    grid = make_grid(lambda message, _: answer(message, arrays=record({"w": UPDATE * np.nan})))
    with pytest.raises(gradwire.UnsupportedError, match=r"cannot encode the reply.*'w'"):
        replies_of(grid, record({"w": UPDATE}), "topk")


def test_a_failure_of_the_app_itself_is_left_to_the_strategy():
    replies = replies_of(make_grid(lambda *_: 1 / 0), record(MODEL), "topk")
    assert ["ZeroDivisionError" in reply.error.reason for reply in replies] == [True] * 3


def test_a_client_without_the_mod_is_told_so_unless_gradwire_is_disabled(monkeypatch):
    with pytest.raises(gradwire.UnsupportedError, match="gradwire_mod"):
        replies_of(make_grid(mods=()), record(MODEL))
    monkeypatch.setenv("GRADWIRE_DISABLE", "1")
    assert replies_of(make_grid(mods=()), record(MODEL))[0].has_content()


def test_bad_arguments_fail_on_the_server():
    for options, message in [
        ({"strategy": FedAvg}, "expected a strategy"),
        ({"spec": None}, "must be a string"),
        ({"spec": "topk(keep=2)"}, "keep"),
        ({"max_reply_elements": 0}, "positive integer"),
        ({"strategy": GradwireStrategy(FedAvg())}, "only once"),
    ]:
        with pytest.raises(gradwire.ArgumentError, match=message):
            GradwireStrategy(**{"strategy": FedAvg()} | options).start(make_grid(), record(MODEL))
