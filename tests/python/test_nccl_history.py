"""The plugin's history against the reference implementation, and its report."""

import io
import select
import socket
import struct
import time
from contextlib import ExitStack

import ml_dtypes
import numpy as np
import pytest
from plugin_testing import (
    ALWAYS,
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


def next_reply(stream, kind):
    while (reply := history.read_reply(stream))[0] != kind:
        pass
    return reply[1:]


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "kinds"), [("always", 6), ("max", 7)])
def test_the_reference_decoder_reads_every_kind_of_block(environment, setting, kinds):
    environment.setenv("GRADWIRE_NCCL_COMPRESS", setting)
    plugin, stored, random = Plugin(PATH), history.History(), np.random.default_rng(0)
    words = gradient(ml_dtypes.bfloat16, 3 * 16384 + 600).view(np.uint16)
    words[2 * 16384 : 3 * 16384] = 77
    message, peers, last_message = words.view(np.uint8)[:-1], [], 0
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as cleanup:

        def accept():
            if select.select([server], [], [], 0)[0]:
                peers.append(cleanup.enter_context(server.accept()[0]))
                peers[-1].sendall(greeting(plugin, SECRET, True, kinds))

        def read_piece(request):
            """Return the next piece, and whether the send is done."""
            is_done, data = False, b""
            while len(data) < 32 or len(data) < 32 + transport.HEADER.unpack_from(data)[3]:
                is_done = is_done or plugin.test(request) is not None
                wanted = 32 + (transport.HEADER.unpack_from(data)[3] if len(data) >= 32 else 0)
                if select.select([peers[0]], [], [], 0.001)[0]:
                    data += peers[0].recv(wanted - len(data))
            piece = transport.read_piece(io.BytesIO(data), SECRET, stored)
            assert piece.data == message.tobytes()
            return piece, is_done

        def transfer(reply=history.DONE):
            """Return the flags of the first version, and of its repeat if there is one."""
            nonlocal last_message
            request = plugin.send(sender, message)
            piece, is_done = read_piece(request)
            flags, last_message = [piece.flags], piece.message
            if piece.flags & transport.DEPENDENT and reply:
                value = piece.message + (reply == history.DONE)
                peers[-1].sendall(history.write_reply(reply, value=value))
            if not is_done:
                wait(plugin.test, request)
            if select.select([peers[0]], [], [], 0)[0] or reply != history.DONE:
                header = peers[0].recv(32, socket.MSG_WAITALL)
                payload = peers[0].recv(transport.HEADER.unpack_from(header)[3], socket.MSG_WAITALL)
                repeat = transport.read_piece(io.BytesIO(header + payload), SECRET)
                assert (repeat.message, repeat.data) == (piece.message, piece.data)
                flags.append(repeat.flags)
            return flags

        def gains():
            accept()
            return transfer()[0] & transport.DEPENDENT or None

        handle = transport.write_handle(*server.getsockname(), SECRET)
        sender = wait(lambda: accept() or plugin.connect(handle))
        cleanup.callback(plugin.call, "close_sender", sender)
        assert peers[0].recv(112, socket.MSG_WAITALL)[108] == 1
        transfer()
        wait(lambda: accept() or peers[1:] or None)
        wait(gains)
        assert peers[1].recv(112, socket.MSG_WAITALL)[108] == 2
        for share in (0, 0.1, 0.001, 0.02, 0.4, 0):
            words += random.random(len(words)) < share
            transfer()
        assert stored.kinds_seen == set(range(kinds))
        # A piece of an odd size is not compressed.
        both = [transport.CODED | transport.DEPENDENT, transport.REPEAT]
        assert transfer(history.AGAIN) == both
        peers[1].sendall(history.write_reply(history.LOST, 1))
        wait(lambda: (transfer() and (history.RELEASE, 1) in stored.notes) or None)
        assert {(history.DEMAND, 1), (history.LIFETIME, 300)} <= set(stored.notes)
        wait(gains)
        assert transfer(reply=None) == both

        # The gain returns on another control socket.
        peers[1].close()
        wait(lambda: gains() or peers[2:] or None)
        peers[2].sendall(history.write_reply(history.DONE, value=last_message + 1))
        wait(gains)


BLOCK = bytes(range(256)) * 8


class ReferenceSender:
    """It has stored BLOCK in the plugin's slot 1:0, and has referred to it once."""

    def __init__(self, cleanup):
        self.plugin, self.buffer, self.sent = Plugin(PATH), np.zeros(len(BLOCK), np.uint8), 0
        listener, handle = self.plugin.listen()
        cleanup.callback(self.plugin.call, "close_listener", listener)
        *address, self.secret = transport.read_handle(handle)
        self.peer, self.control = (
            cleanup.enter_context(socket.create_connection(address, 60)) for _ in range(2)
        )
        self.replies = cleanup.enter_context(self.control.makefile("rb"))
        self.peer.sendall(greeting(self.plugin, self.secret, False, 1))
        self.receiver = wait(self.plugin.accept, listener)
        cleanup.callback(self.plugin.call, "close_receiver", self.receiver)
        self.control.sendall(greeting(self.plugin, self.secret, False, 2))
        self.request = self.plugin.receive(self.receiver, self.buffer)
        self.wait_for_reply()
        assert self.replies.read(112)[108:] != bytes(4)  # It names the receiver's process.
        assert next_reply(self.replies, history.DONE) == (0, 0)
        self.send((1, 0), history.PLAIN, BLOCK)
        assert self.received() == BLOCK
        self.send((1, 0), history.REFERENCE, b"")
        assert self.received() == BLOCK
        assert next_reply(self.replies, history.DONE) == (0, 2)

    @property
    def id(self):
        return int.from_bytes(self.secret[:7], "little")

    def wait_for_reply(self):
        while not select.select([self.control], [], [], 0.001)[0]:
            assert self.plugin.test(self.request) is None

    def send(self, slot, kind, body, trailer=None):
        table = history.RECORD.pack(*slot, kind, len(body))
        trailer = (
            history.TRAILER.pack(*trailer or (self.id, history.NO_NOTE, 0)) if slot[0] else b""
        )
        check = history.checksum(BLOCK, table, trailer)
        flags = transport.CODED | transport.DEPENDENT * (kind >= history.REFERENCE)
        fields = (len(BLOCK), 0, table + body + trailer, 12, flags, check)
        self.peer.sendall(transport.write_piece(self.secret, self.sent, *fields))
        self.sent += 1

    def repeat(self, message, data=BLOCK):
        fields = (len(BLOCK), 0, data, 12, transport.REPEAT, history.checksum(BLOCK))
        self.peer.sendall(transport.write_piece(self.secret, message, *fields))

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


@pytest.mark.slow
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
        ((0, 0), 8, b"", "cannot have kind 8"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_bad_block_is_an_error_that_names_the_peer(sender, slot, kind, body, cause):
    sender.send(slot, kind, body)
    sender.expect_error(cause)


@pytest.mark.parametrize(
    ("other_id", "note", "cause"), [(1, 0, "does not have"), (0, 4, "note has the kind 4")]
)
def test_a_bad_trailer_is_an_error(sender, other_id, note, cause):
    sender.send((2, 0), history.REFERENCE, b"", (sender.id + other_id, note, 0))
    sender.expect_error(cause)


def test_a_released_segment_serves_its_last_message_and_no_later_one(sender):
    sender.send((1, 0), history.REFERENCE, b"", (sender.id, history.RELEASE, 1))
    sender.repeat(2, BLOCK[::-1])  # The receiver does not need it, so it must not even check it.
    assert sender.received() == BLOCK
    assert next_reply(sender.replies, history.DONE) == (0, 3)
    sender.send((1, 0), history.REFERENCE, b"")
    sender.wait_for_reply()
    assert next_reply(sender.replies, history.AGAIN) == (0, 3)


@pytest.mark.parametrize("answer", ["right", "wrong", "none"])
@pytest.mark.parametrize(
    "block",
    [((2, 0), history.REFERENCE, b""), ((1, 0), history.DELTA, bytes([1, 0, 5, 0, 1, 0, 0]))],
)
def test_a_block_that_cannot_be_restored_is_requested_and_verified_again(sender, block, answer):
    sender.send(*block)
    sender.wait_for_reply()
    assert history.read_reply(sender.replies) == (history.LOST, block[0][0], 0)
    assert history.read_reply(sender.replies) == (history.AGAIN, 0, 2)
    sender.send((0, 0), history.PLAIN, BLOCK)  # It has no receive yet, and precedes the repeat.
    if answer != "none":
        sender.repeat(2, BLOCK if answer == "right" else BLOCK[::-1])
    sender.peer.shutdown(socket.SHUT_WR)
    if answer == "right":
        assert sender.received() == sender.received() == BLOCK
    else:
        sender.expect_error("checksum" if answer == "wrong" else "the connection was closed")


def test_a_receiver_reports_pieces_that_arrive_slowly(sender):
    """Behind a proxy on its host, the sender has no other sign of a slow link."""
    data, pause_s = bytes(2**17), 0.004
    buffer = np.ones(len(data), np.uint8)
    sender.send((0, 0), history.PLAIN, BLOCK)
    wait(sender.plugin.test, sender.request)
    for number in range(3, 12):
        request = sender.plugin.receive(sender.receiver, buffer)
        piece = transport.write_piece(sender.secret, number, len(data), 0, data, 17)
        for at in range(0, len(piece), 2**15):
            sender.peer.sendall(piece[at : at + 2**15])
            time.sleep(pause_s)
            is_done = sender.plugin.test(request) is not None
        if not is_done:
            wait(sender.plugin.test, request)
    picoseconds_per_byte, _ = next_reply(sender.replies, history.DONE)
    assert picoseconds_per_byte >= 1e12 * pause_s / len(data)


@pytest.mark.slow
@pytest.mark.realtime
def test_a_shortage_is_reported_with_a_budget_that_suffices():
    def record_with(budget):
        with WeightsRank(ALWAYS | {"GRADWIRE_NCCL_HISTORY": budget}, library=PATH) as rank:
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
