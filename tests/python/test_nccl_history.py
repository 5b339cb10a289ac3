"""The plugin's history against the reference implementation, and its report."""

import io
import select
import socket
import struct
from contextlib import ExitStack

import gradwire
import ml_dtypes
import numpy as np
import pytest
from plugin_testing import PATH, REMOTE_ERROR, SECRET, clean_environment, gradient, wait
from reference import history, transport

from testbed.nccl.plugin import Plugin, PluginError
from testbed.nccl.weights_rank import WeightsRank


@pytest.fixture
def environment(monkeypatch):
    return clean_environment(monkeypatch)


def greeting(secret, is_reply, sender=0):
    plain = transport.write_greeting(secret, gradwire.__version__, "node7", is_reply)
    return plain[:-4] + struct.pack("<I", sender)


def test_the_reference_decoder_reads_every_kind_of_block(environment):
    plugin, stored, random = Plugin(PATH), history.History(), np.random.default_rng(0)
    words = gradient(ml_dtypes.bfloat16, 3 * 16384 + 600).view(np.uint16)
    words[2 * 16384 : 3 * 16384] = 77
    message, peers = words.view(np.uint8)[:-1], []
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as cleanup:

        def accept():
            if select.select([server], [], [], 0)[0]:
                peers.append(cleanup.enter_context(server.accept()[0]))
                peers[-1].sendall(greeting(SECRET, True))

        def transfer():
            wait(plugin.test, plugin.send(sender, message))
            header = peers[0].recv(32, socket.MSG_WAITALL)
            payload = peers[0].recv(transport.HEADER.unpack_from(header)[3], socket.MSG_WAITALL)
            piece = transport.read_piece(io.BytesIO(header + payload), SECRET, stored)
            assert piece.data == message.tobytes()

        handle = transport.write_handle(*server.getsockname(), SECRET)
        sender = wait(lambda: accept() or plugin.connect(handle))
        cleanup.callback(plugin.call, "close_sender", sender)
        assert peers[0].recv(112, socket.MSG_WAITALL)[108] == 1
        wait(lambda: accept() or transfer() or stored.slots or None)
        assert peers[1].recv(112, socket.MSG_WAITALL)[108] == 2
        transfer()
        assert history.REFERENCE not in stored.kinds_seen
        peers[1].sendall(history.write_notice(history.KEEP, 1))
        for share in (0, 0.1, 0.001, 0.02, 0.4, 0):
            words += random.random(len(words)) < share
            transfer()
        assert stored.kinds_seen == set(range(6))
        peers[1].settimeout(60)
        peers[1].sendall(history.write_notice(history.DROP, 1))
        assert peers[1].recv(24)[:8] == history.write_notice(history.RELEASE, 1)[:8]


BLOCK = bytes(range(256)) * 8


@pytest.mark.parametrize(
    ("slot", "kind", "body", "cause"),
    [
        ((2, 0), history.REFERENCE, b"", "unknown slot 2:0"),
        ((1, 1), history.REFERENCE, b"", "unknown slot 1:1"),
        ((1, 512), history.DELTA, bytes(4), "unknown slot 1:512"),
        ((1, 512), history.PLAIN, BLOCK, "does not fit"),
        ((1, 0), history.DELTA, bytes([1, 0, 5, 0, 1, 0, 0]), "checksum"),
        ((1, 0), history.DELTA, bytes([5, 0, *[255] * 5, 1, 1, 0, 0]), "past its block"),
        ((1, 0), history.DELTA, bytes([1, 4]), "1025 of 1024 words"),
        ((1, 0), history.DELTA, bytes(3), "cannot be decoded"),
        ((0, 0), history.CONTINUED, b"", "cannot have kind 2"),
        ((0, 0), 6, b"", "cannot have kind 6"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_block_is_an_error_that_names_the_peer(environment, slot, kind, body, cause):
    plugin, buffer = Plugin(PATH), np.zeros(len(BLOCK), np.uint8)
    listener, handle = plugin.listen()
    *address, secret = transport.read_handle(handle)

    def send(number, slot, kind, body):
        table = history.RECORD.pack(*slot, kind, len(body))
        fields = (len(BLOCK), 0, table + body, 12, transport.CODED, history.checksum(BLOCK, table))
        peer.sendall(transport.write_piece(secret, number, *fields))

    with socket.create_connection(address) as peer, socket.create_connection(address) as control:
        peer.sendall(greeting(secret, False, 1))
        receiver = wait(plugin.accept, listener)
        control.sendall(greeting(secret, False, 2))
        request = plugin.receive(receiver, buffer)
        wait(lambda: plugin.test(request) or select.select([control], [], [], 0)[0] or None)
        send(0, (1, 0), history.PLAIN, BLOCK)
        wait(plugin.test, request)
        assert control.recv(136, socket.MSG_WAITALL)[112:] == history.write_notice(history.KEEP, 1)
        send(1, (1, 0), history.REFERENCE, b"")
        buffer[:] = 0
        wait(plugin.test, plugin.receive(receiver, buffer))
        assert buffer.tobytes() == BLOCK
        send(2, slot, kind, body)
        with pytest.raises(PluginError, match=rf"peer node7 \(127\.0\.0\.1\): .*{cause}") as caught:
            wait(plugin.test, plugin.receive(receiver, buffer))
    assert caught.value.code == REMOTE_ERROR
    plugin.call("close_receiver", receiver)
    plugin.call("close_listener", listener)


def test_a_shortage_is_reported_with_a_budget_that_suffices():
    def record_with(budget):
        with WeightsRank({"GRADWIRE_NCCL_HISTORY": budget}, library=PATH) as rank:
            rank.call("train", 2**24, 10, 0.25)
            return rank.record()

    short = record_with("10MiB")
    assert short["history"]["peak_bytes"] <= 10 * 2**20
    suggested = short["history"]["budget"]["suggested_bytes"]
    assert f"GRADWIRE_NCCL_HISTORY={suggested // 10**6}MB" in short["summary"]
    enough = record_with(f"{suggested // 10**6}MB")
    assert enough["history"]["budget"]["suggested_bytes"] is None
    assert suggested <= 1.3 * enough["history"]["peak_bytes"]
    assert enough["forms"]["compressed"] <= 2 * 2**24
