"""LGC's trainer in C++, against PyTorch's autograd and its Adam."""

import io
import itertools

import numpy as np
import pytest
import torch
from gradwire import CorruptError, _core
from gradwire.torch._lgc.migration import migrated
from torch.nn.functional import mse_loss

from testbed.autoencoder import LINEAR_WIDTHS, Autoencoder, Widths

# Several threads, which wait for each other, take ten times as long on busy cores.
pytestmark = pytest.mark.usefixtures("one_thread")

#: The kernel computes 16 channels at a time, so these lie on both sides of that.
UNEVEN = Widths((5, 17, 16), 3, (33, 15, 2))


def blocks(count, world, length):
    values = torch.randn(count, world, length, generator=torch.Generator().manual_seed(length))
    return [((i + 1) % world, block) for i, block in enumerate(values)]


def block_loss(network, is_ring, leader, values):
    """The losses of docs/papers/lgc.md, term by term."""
    codes = [network.encode(row[None, None]) for row in values]

    def error(code, target):
        return mse_loss(network.decode(code).flatten(), target)

    def mean(terms):
        return sum(terms) / max(len(terms), 1)

    if network.widths.is_linear:
        ranks = range(len(values)) if is_ring else [leader]
        return mean([error(codes[rank], values[rank]) for rank in ranks])
    if is_ring:
        return error(mean(codes), values.mean(0))
    distance = mean([mse_loss(*pair) for pair in itertools.permutations(codes, 2)])
    return (mean([error(codes[leader], row) for row in values]) + distance) / 2


def backpropagate(network, is_ring, batch):
    network.zero_grad()
    dtype = network.to_code.weight.dtype
    losses = [block_loss(network, is_ring, leader, values.to(dtype)) for leader, values in batch]
    (loss := sum(losses) / len(losses)).backward()
    return loss.item()


def as_array(data):
    return np.frombuffer(data, np.uint8)


@pytest.mark.parametrize("is_ring", [True, False], ids=["ring", "server"])
@pytest.mark.parametrize(
    ("widths", "world", "length"),
    [
        (Widths(), 3, 80),
        (LINEAR_WIDTHS, 3, 1024),
        (LINEAR_WIDTHS, 1, 4),
        (UNEVEN, 1, 8),
        (UNEVEN, 2, 1024),
        (UNEVEN, 5, 56),
    ],
)
def test_loss_and_gradient_are_those_of_autograd(widths, world, length, is_ring):
    network, batch = Autoencoder(widths, seed=3), blocks(3, world, length)
    samples = [(leader, world, values.flatten().tolist()) for leader, values in batch]
    loss, gradient = _core.lgc_loss_and_gradient(as_array(network.to_bytes()), is_ring, samples)

    assert loss == pytest.approx(backpropagate(network.double(), is_ring, batch), rel=1e-5)
    parts = torch.tensor(gradient).split([p.numel() for p in network.parameters()])
    for (name, parameter), found in zip(network.named_parameters(), parts, strict=True):
        if not parameter.requires_grad:
            assert not found.any(), name
            continue
        # The reference is in float64. A float32 sum of n <= 10,000 terms of both signs is off by
        # about sqrt(n) * 2^-24 = 6e-6, and a gradient passes through up to twenty such sums.
        assert (found - parameter.grad.flatten()).norm() < 1.2e-4 * parameter.grad.norm(), name


def train(network, optimizer, is_ring, batch, updates):
    for _ in range(updates):
        backpropagate(network, is_ring, batch)
        optimizer.step()


def state_of_an_earlier_release(network, optimizer, batch):
    parts = {"network": network.state_dict(), "optimizer": optimizer.state_dict(), "memory": batch}
    torch.save(parts, file := io.BytesIO())
    return file.getvalue()


def weights_of(network):
    return torch.nn.utils.parameters_to_vector(network.parameters()).detach()


@pytest.mark.parametrize("earlier_updates", [0, 3])
@pytest.mark.parametrize("mode", ["ring", "server"])
@pytest.mark.parametrize(
    ("decoder", "widths", "rate", "updates"),
    [("linear", LINEAR_WIDTHS, 1e-2, 1), ("nonlinear", Widths(), 3e-3, 4)],
)
def test_a_training_that_pytorch_began_goes_on_as_under_its_adam(
    decoder, widths, rate, updates, mode, earlier_updates
):
    """The blocks fit into one batch, so that random draws play no part."""
    network, batch = Autoencoder(widths), blocks(2, 2, 32)
    optimizer = torch.optim.Adam(network.parameters(), lr=rate)
    train(network, optimizer, mode == "ring", batch, earlier_updates)
    state = _core.LossyState(f"lgc(mode={mode},decoder={decoder})", 0, 2)
    saved = state_of_an_earlier_release(network, optimizer, batch)
    _core.lgc_load_training(state, as_array(migrated(saved)))
    assert _core.lgc_trained_network(state) == network.to_bytes()
    assert _core.lgc_save_training(state) == migrated(saved)

    before = weights_of(network)
    train(network, optimizer, mode == "ring", batch, updates)
    state.end_step(True)

    found = weights_of(Autoencoder.from_bytes(_core.lgc_trained_network(state)))
    # Adam divides by the gradient's size, which magnifies the rounding errors of the smallest ones.
    assert (found - weights_of(network)).norm() < 1e-2 * (weights_of(network) - before).norm()


def test_bytes_that_are_no_training_state_are_refused():
    with pytest.raises(CorruptError):
        migrated(b"no state")
    network = Autoencoder(UNEVEN)
    saved = state_of_an_earlier_release(network, torch.optim.Adam(network.parameters()), [])
    with pytest.raises(CorruptError, match="parameters found"):
        _core.lgc_load_training(_core.LossyState("lgc", 0, 1), as_array(migrated(saved)))
