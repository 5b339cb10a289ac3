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


def measure(sender, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: sender.now_s, process_time=lambda: 0.0)
    monkeypatch.setattr(link, "time", clock)
    monkeypatch.setattr(link, "_await_probe", sender.await_probe)
    nodes = SimpleNamespace(count=2, members=[[0], [1]])
    peers = SimpleNamespace(rank=0, nodes=nodes, tcp=sender, all_reduce=lambda *_: None)
    bytes_per_s, _, connections = link._bandwidth(peers, ROUND_TRIP_S, True)
    return bytes_per_s, connections


@pytest.mark.parametrize("round_trips", [25, 35, 45, 75])
def test_it_lasts_until_the_sender_has_chosen_its_sockets(round_trips, monkeypatch):
    found = measure(ModelSender(4, round_trips), monkeypatch)
    assert found == (pytest.approx(4 * SOCKET_BYTES_PER_S), 4)


@pytest.mark.parametrize(("round_trips", "most"), [(25, 35), (45, 65), (10**6, 155)])
def test_it_ends_soon_afterwards_or_at_its_limit(round_trips, most, monkeypatch):
    sender = ModelSender(1, round_trips)
    assert measure(sender, monkeypatch) == (pytest.approx(SOCKET_BYTES_PER_S), 1)
    assert sender.now_s < most * ROUND_TRIP_S
