"""Call the plugin as NCCL would, from Python and without NCCL."""

import ctypes
from ctypes import POINTER, byref, c_char_p, c_float, c_int, c_uint64, c_ulong, c_void_p
from pathlib import Path
from typing import Any

import numpy as np

HANDLE_BYTES = 128

# NCCL's logger takes a format and its arguments. The plugin always passes one string.
_Logger = ctypes.CFUNCTYPE(None, c_int, c_ulong, c_char_p, c_int, c_char_p, c_char_p)
_P, _Out, _Int = c_void_p, POINTER(c_void_p), POINTER(c_int)


class Properties(ctypes.Structure):
    _fields_ = (
        ("name", c_char_p),
        ("pci_path", c_char_p),
        ("guid", c_uint64),
        ("memory_kinds", c_int),
        ("megabits", c_int),
        ("port", c_int),
        ("latency", c_float),
        ("max_connections", c_int),
        ("max_grouped_receives", c_int),
    )


_FUNCTIONS: dict[str, list[Any]] = {
    "init": [_Logger],
    "count_devices": [_Int],
    "get_properties": [c_int, POINTER(Properties)],
    "listen": [c_int, _P, _Out],
    "connect": [c_int, _P, _Out],
    "accept": [_P, _Out],
    "register_memory": [_P, _P, c_int, c_int, _Out],
    "register_dma_buffer": [],
    "deregister_memory": [_P, _P],
    "send": [_P, _P, c_int, c_int, _P, _Out],
    "receive": [_P, c_int, _Out, _Int, _Int, _Out, _Out],
    "flush": [_P, c_int, _Out, _Int, _Out, _Out],
    "test": [_P, _Int, _Int],
    "close_sender": [_P],
    "close_receiver": [_P],
    "close_listener": [_P],
}


class _Table(ctypes.Structure):
    _fields_ = (
        ("name", c_char_p),
        *((name, ctypes.CFUNCTYPE(c_int, *types)) for name, types in _FUNCTIONS.items()),
    )


class PluginError(RuntimeError):
    """A call has returned one of NCCL's error codes. The text is the plugin's latest log line."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


class Plugin:
    """Loads and initializes the plugin, which reads the environment at that moment.

    Listeners, connections and requests are the plugin's pointers. A step that is not complete yet
    returns None.
    """

    def __init__(self, path: Path) -> None:
        self.library = ctypes.CDLL(str(path))
        self._table = _Table.in_dll(self.library, "ncclNetPlugin_v6")
        self.name: str = self._table.name.decode()
        self._log = [""]
        self._logger = _Logger(lambda *arguments: self._log.append(arguments[-1].decode()))
        self.call("init", self._logger)

    def call(self, function: str, *arguments: object) -> None:
        if code := getattr(self._table, function)(*arguments):
            raise PluginError(code, self._log[-1])

    def _create(self, function: str, *arguments: object) -> int | None:
        pointer = c_void_p()
        self.call(function, *arguments, byref(pointer))
        return pointer.value

    def devices(self) -> list[Properties]:
        self.call("count_devices", byref(count := c_int()))
        found = [Properties() for _ in range(count.value)]
        for device, properties in enumerate(found):
            self.call("get_properties", device, byref(properties))
        return found

    def listen(self) -> tuple[int | None, bytes]:
        handle = ctypes.create_string_buffer(HANDLE_BYTES)
        return self._create("listen", 0, handle), handle.raw

    def connect(self, handle: bytes) -> int | None:
        return self._create("connect", 0, ctypes.create_string_buffer(handle, HANDLE_BYTES))

    def accept(self, listener: int | None) -> int | None:
        return self._create("accept", listener)

    def connect_to_itself(self) -> tuple[int, int]:
        """Return the sending and the receiving end of a new connection."""
        (listener, handle), sender, receiver = self.listen(), None, None
        while not (sender and receiver):
            sender = sender or self.connect(handle)
            receiver = receiver or self.accept(listener)
        self.call("close_listener", listener)
        return sender, receiver

    def send(self, connection: int, data: np.ndarray) -> int | None:
        return self._create("send", connection, data.ctypes.data, data.nbytes, 0, None)

    def receive(self, connection: int, buffer: np.ndarray) -> int | None:
        pointer, size = c_void_p(buffer.ctypes.data), c_int(buffer.nbytes)
        return self._create("receive", connection, 1, byref(pointer), byref(size), None, None)

    def test(self, request: int | None) -> int | None:
        """Return the message's size once the request is done."""
        self.call("test", request, byref(is_done := c_int()), byref(size := c_int()))
        return size.value if is_done else None
