"""When the measurement of a long link ends, with a model in place of the connections."""

from types import SimpleNamespace

import pytest

pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

from gradwire.torch._comm import link

ROUND_TRIP_S = 0.12
SOCKET_BYTES_PER_S = 1e6


class ModelSender:
    """It settles on `useful` sockets after some round trips of traffic, and has one until then."""

    def __init__(self, useful, deciding_round_trips):
        self.useful, self.deciding_s = useful, deciding_round_trips * ROUND_TRIP_S
        self.now_s, self.probes = 0.0, []

    def send_probe(self, peer, size):
        self.probes.append(size)

    def await_probe(self, peers):
        self.now_s += self.probes.pop(0) / (SOCKET_BYTES_PER_S * self.sockets(1))
        return self.now_s

    def is_choosing_sockets(self, peer):
        return self.now_s < self.deciding_s

    def sockets(self, peer):
        return 1 if self.is_choosing_sockets(peer) else self.useful


def peers_with(sender, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: sender.now_s)
    monkeypatch.setattr(link, "time", clock)
    monkeypatch.setattr(link, "_await_probe", sender.await_probe)
    nodes = SimpleNamespace(count=2, members=[[0], [1]])
    collectives = dict.fromkeys(["all_reduce", "all_true"], lambda *_: None)
    return SimpleNamespace(rank=0, nodes=nodes, tcp=sender, **collectives)


def measure(sender, monkeypatch):
    return link._bandwidth(peers_with(sender, monkeypatch), ROUND_TRIP_S, True)


@pytest.mark.parametrize("round_trips", [25, 35, 45, 75])
def test_it_lasts_until_the_sender_has_chosen_its_sockets(round_trips, monkeypatch):
    found = measure(ModelSender(4, round_trips), monkeypatch)
    assert found == (pytest.approx(4 * SOCKET_BYTES_PER_S), 4)


@pytest.mark.parametrize(("round_trips", "most"), [(25, 35), (45, 65), (10**6, 155)])
def test_it_ends_soon_afterwards_or_at_its_limit(round_trips, most, monkeypatch):
    sender = ModelSender(1, round_trips)
    assert measure(sender, monkeypatch) == (pytest.approx(SOCKET_BYTES_PER_S), 1)
    assert sender.now_s < most * ROUND_TRIP_S


@pytest.mark.parametrize("sockets", [1, 100, 10_000])
@pytest.mark.parametrize(("margin", "is_slow"), [(0.9, True), (1.1, False)])
def test_a_second_measurement_corrects_one_that_was_too_low(sockets, margin, is_slow, monkeypatch):
    """Coding pays up to the rate at which it takes a quarter of the transfer time."""
    first = link.Link(1e3, level_0_s=margin * 0.25 / (sockets * SOCKET_BYTES_PER_S))
    sender = ModelSender(sockets, 0)
    assert first.is_slow
    assert link.is_still_slow(peers_with(sender, monkeypatch), first) == is_slow
    assert sender.now_s < 0.6
