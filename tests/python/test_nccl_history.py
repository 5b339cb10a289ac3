"""The plugin's history against the reference implementation, and its report."""

import io
import select
import socket
import struct
from contextlib import ExitStack

import ml_dtypes
import numpy as np
import pytest
from plugin_testing import (
    PATH,
    REMOTE_ERROR,
    SECRET,
    build_version,
    clean_environment,
    gradient,
    wait,
)
from reference import history, transport

from testbed.nccl.plugin import Plugin, PluginError
from testbed.nccl.weights_rank import WeightsRank


@pytest.fixture
def environment(monkeypatch):
    return clean_environment(monkeypatch)


def greeting(plugin, secret, is_reply, sender=0):
    plain = transport.write_greeting(secret, build_version(plugin), "node7", is_reply)
    return plain[:-4] + struct.pack("<I", sender)


def next_notice(stream, kind):
    while (notice := history.read_notice(stream))[0] != kind:
        pass
    return notice[1:]


@pytest.mark.parametrize(("setting", "kinds"), [("always", 6), ("max", 7)])
def test_the_reference_decoder_reads_every_kind_of_block(environment, setting, kinds):
    environment.setenv("GRADWIRE_NCCL_COMPRESS", setting)
    plugin, stored, random = Plugin(PATH), history.History(), np.random.default_rng(0)
    words = gradient(ml_dtypes.bfloat16, 3 * 16384 + 600).view(np.uint16)
    words[2 * 16384 : 3 * 16384] = 77
    message, peers = words.view(np.uint8)[:-1], []
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as cleanup:

        def accept():
            if select.select([server], [], [], 0)[0]:
                peers.append(cleanup.enter_context(server.accept()[0]))
                hello = history.write_notice(history.HELLO, value=kinds) if peers[1:] else b""
                peers[-1].sendall(greeting(plugin, SECRET, True) + hello)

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
        assert stored.kinds_seen == set(range(kinds))
        peers[1].settimeout(60)
        notices = cleanup.enter_context(peers[1].makefile("rb"))
        peers[1].sendall(history.write_notice(history.REQUEST, value=3))
        assert next_notice(notices, history.RESEND)[1:] == (3, stored.replaced[3])
        peers[1].sendall(history.write_notice(history.DROP, 1))
        assert next_notice(notices, history.RELEASE)[0] == 1


BLOCK = bytes(range(256)) * 8


class ReferenceSender:
    """It has stored BLOCK in the plugin's slot 1:0, and has referred to it with ticket 1."""

    def __init__(self, cleanup):
        self.plugin, self.buffer, self.sent = Plugin(PATH), np.zeros(len(BLOCK), np.uint8), 0
        listener, handle = self.plugin.listen()
        cleanup.callback(self.plugin.call, "close_listener", listener)
        *address, self.secret = transport.read_handle(handle)
        self.peer, self.control = (
            cleanup.enter_context(socket.create_connection(address, 60)) for _ in range(2)
        )
        self.notices = cleanup.enter_context(self.control.makefile("rb"))
        self.peer.sendall(greeting(self.plugin, self.secret, False, 1))
        self.receiver = wait(self.plugin.accept, listener)
        cleanup.callback(self.plugin.call, "close_receiver", self.receiver)
        self.control.sendall(greeting(self.plugin, self.secret, False, 2))
        self.request = self.plugin.receive(self.receiver, self.buffer)
        self.wait_for_notice()
        self.notices.read(112)
        next_notice(self.notices, history.HELLO)
        self.send((1, 0), history.PLAIN, BLOCK, (self.id, 0))
        assert self.received() == BLOCK
        assert next_notice(self.notices, history.KEEP)[0] == 1
        self.send((1, 0), history.REFERENCE, b"", (self.id, 1))
        assert self.received() == BLOCK
        assert next_notice(self.notices, history.ACKNOWLEDGE)[1] == 1

    @property
    def id(self):
        return int.from_bytes(self.secret[:7], "little")

    def wait_for_notice(self):
        while not select.select([self.control], [], [], 0.001)[0]:
            assert self.plugin.test(self.request) is None

    def send(self, slot, kind, body, trailer=None):
        table = history.RECORD.pack(*slot, kind, len(body))
        trailer = history.TRAILER.pack(*trailer or (self.id, 2)) if slot[0] else b""
        check = history.checksum(BLOCK, table, trailer)
        fields = (len(BLOCK), 0, table + body + trailer, 12, transport.CODED, check)
        self.peer.sendall(transport.write_piece(self.secret, self.sent, *fields))
        self.sent += 1

    def received(self):
        wait(self.plugin.test, self.request)
        data, self.buffer[:] = self.buffer.tobytes(), 0
        self.request = self.plugin.receive(self.receiver, self.buffer)
        return data

    def expect_error(self, cause):
        with pytest.raises(PluginError, match=rf"peer node7 \(127\.0\.0\.1\): .*{cause}") as caught:
            self.received()
        assert caught.value.code == REMOTE_ERROR


@pytest.fixture
def sender(environment):
    with ExitStack() as cleanup:
        yield ReferenceSender(cleanup)


@pytest.mark.parametrize(
    ("slot", "kind", "body", "cause"),
    [
        ((1, 512), history.DELTA, bytes(4), "does not fit"),
        ((1, 512), history.PLAIN, BLOCK, "does not fit"),
        ((1, 0), history.DELTA, bytes([5, 0, *[255] * 5, 1, 1, 0, 0]), "past its block"),
        ((1, 0), history.DELTA, bytes([1, 4]), "1025 of 1024 words"),
        ((1, 0), history.DELTA, bytes(3), "cannot be decoded"),
        ((0, 0), history.CONTINUED, b"", "cannot have kind 2"),
        ((0, 0), history.REFERENCE, b"", "cannot have kind 4"),
        ((1, 0), history.STRONG_DELTA, bytes(3), "cannot be decoded"),
        ((0, 0), 7, b"", "cannot have kind 7"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_block_is_an_error_that_names_the_peer(sender, slot, kind, body, cause):
    sender.send(slot, kind, body)
    sender.expect_error(cause)


@pytest.mark.parametrize(
    ("other_id", "ticket", "cause"),
    [(1, 2, "does not have"), (0, 1, "used before"), (0, 2**40, "too far ahead")],
)
def test_a_bad_trailer_is_an_error(sender, other_id, ticket, cause):
    sender.send((2, 0), history.REFERENCE, b"", (sender.id + other_id, ticket))
    sender.expect_error(cause)


@pytest.mark.parametrize("answer", ["right", "wrong", "none"])
@pytest.mark.parametrize(
    "block",
    [((2, 0), history.REFERENCE, b""), ((1, 0), history.DELTA, bytes([1, 0, 5, 0, 1, 0, 0]))],
)
def test_a_block_that_cannot_be_restored_is_requested_and_verified_again(sender, block, answer):
    sender.send(*block)
    sender.wait_for_notice()
    assert next_notice(sender.notices, history.REQUEST)[1] == 2
    if answer != "none":
        notice = history.write_notice(history.RESEND, len(BLOCK), 2)
        sender.control.sendall(notice + (BLOCK if answer == "right" else BLOCK[::-1]))
    sender.control.shutdown(socket.SHUT_WR)
    if answer == "right":
        assert sender.received() == BLOCK
    else:
        sender.expect_error("checksum" if answer == "wrong" else "the connection was closed")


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
