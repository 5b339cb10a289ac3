"""Flower's differential privacy keeps its bound on each update, or gradwire refuses the spec."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import adaptiveclipping_mod, fixedclipping_mod
from flwr.serverapp import strategy as strategies
from gradwire import ArgumentError
from gradwire.integrations.flower import GradwireStrategy, gradwire_mod

from testbed.local_grid import LocalGrid

FIRST, DIRECTION = np.random.default_rng(0).standard_normal((2, 64, 64), np.float32)
LOSSY = ["qsgd", "topk(keep=0.02,values=int8)", "delta_dnn(error=0.01)"]
FIXED = {"noise_multiplier": 0.0, "clipping_norm": 1.0, "num_sampled_clients": 1}
ADAPTIVE = {
    "noise_multiplier": 0.0,
    "num_sampled_clients": 1,
    "initial_clipping_norm": 1.0,
    "clip_norm_lr": 1e-9,
    "clipped_count_stddev": 0.0,
}
ON_CLIENTS = [
    (strategies.DifferentialPrivacyClientSideFixedClipping, FIXED, fixedclipping_mod),
    (strategies.DifferentialPrivacyClientSideAdaptiveClipping, ADAPTIVE, adaptiveclipping_mod),
]
ON_SERVER = [
    (strategies.DifferentialPrivacyServerSideFixedClipping, FIXED),
    (strategies.DifferentialPrivacyServerSideAdaptiveClipping, ADAPTIVE),
]
BOUND = pytest.approx(1.0, abs=1e-4)  # Adding an update rounds the weights to float32.


def average():
    return strategies.FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)


def longest_update(strategy, *mods, **options):
    seen, app = [], ClientApp(mods=[gradwire_mod, *mods])

    @app.train()
    def train(message, context):
        (weights,) = message.content["arrays"].to_numpy_ndarrays()
        seen.append(weights.copy())
        trained, metrics = ArrayRecord([weights + DIRECTION]), MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": trained, "metrics": metrics}), reply_to=message)

    strategy.start(LocalGrid(app, 1), ArrayRecord([FIRST]), 12, **options)
    return np.linalg.norm(np.diff(seen, axis=0), axis=(1, 2)).max()


@pytest.mark.parametrize("spec", LOSSY)
@pytest.mark.parametrize(("private", "options", "mod"), ON_CLIENTS)
def test_clipping_on_the_clients_refuses_a_lossy_spec(private, options, mod, spec):
    with pytest.raises(ArgumentError, match="differential privacy"):
        GradwireStrategy(private(average(), **options), spec)
    inside = private(GradwireStrategy(average(), spec), **options)
    nested = strategies.DifferentialPrivacyServerSideFixedClipping(
        private(average(), **options), **FIXED
    )
    for strategy in (inside, GradwireStrategy(nested, spec)):
        with pytest.raises(ArgumentError, match="differential privacy"):
            longest_update(strategy, mod)


def test_a_bound_in_the_scripts_own_config_refuses_a_lossy_spec():
    strategy, config = GradwireStrategy(average(), "qsgd"), ConfigRecord({"clipping_norm": 1.0})
    with pytest.raises(ArgumentError, match="'clipping_norm'"):
        longest_update(strategy, fixedclipping_mod, train_config=config)


@pytest.mark.parametrize(("private", "options", "mod"), ON_CLIENTS)
def test_clipping_on_the_clients_keeps_its_bound_without_loss(private, options, mod):
    assert longest_update(GradwireStrategy(private(average(), **options)), mod) == BOUND
    assert longest_update(private(GradwireStrategy(average()), **options), mod) == BOUND


@pytest.mark.parametrize("spec", ["lossless", *LOSSY])
@pytest.mark.parametrize(("private", "options"), ON_SERVER)
def test_clipping_on_the_server_bounds_the_decoded_update(private, options, spec):
    assert longest_update(GradwireStrategy(private(average(), **options), spec)) == BOUND
    # In the other order it would get frames, which Flower refuses to read as arrays.
    with pytest.raises(TypeError, match="gradwire"):
        longest_update(private(GradwireStrategy(average(), spec), **options))
