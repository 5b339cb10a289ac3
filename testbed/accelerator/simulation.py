"""Loads the simulated device into this process, and reads what it has observed."""

import ctypes
import functools
import itertools
import sys
import threading
import types
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist

from testbed.accelerator import build

NAME = "sim"
BACKEND = "simccl"

_TORCH = str(Path(torch.__file__).parent)
_splits = itertools.count()
_waits = []
_collectives = []


class Wait(NamedTuple):
    """A call that blocks until the device has caught up, even if that took no time."""

    thread: str  #: its name; "autograd" for the threads that run the backward pass
    cause: str
    seconds: float
    place: str  #: the innermost Python line outside PyTorch


class Collective(NamedTuple):
    name: str  #: of the c10d operator
    nbytes: int  #: of all its tensors
    ranks: int


@ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_double)
def _on_wait(cause, seconds):
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    name = names.get(threading.get_ident(), "Dummy")
    frame = sys._getframe().f_back
    while frame and frame.f_code.co_filename.startswith(_TORCH):
        frame = frame.f_back
    place = f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "PyTorch"
    _waits.append(Wait("autograd" if "Dummy" in name else name, cause.decode(), seconds, place))


@ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_int)
def _on_collective(name, nbytes, ranks):
    _collectives.append(Collective(name.decode().removeprefix("c10d::"), nbytes, ranks))


@functools.cache
def install():
    """Register the device and its backend, for good. Call it before any backward pass."""
    library = ctypes.CDLL(str(build.library()))
    library.take_context.restype = ctypes.c_bool
    library.take_faults.restype = ctypes.c_char_p
    for function in (library.pinned_bytes, library.allocated_bytes, library.take_peak_bytes):
        function.restype = ctypes.c_size_t
    library.occupy.argtypes = [ctypes.c_double]
    library.set_lag.argtypes = [ctypes.c_double, ctypes.c_double]
    torch.utils.rename_privateuse1_backend(NAME)
    library.install(_on_wait, _on_collective)
    torch._register_device_module(NAME, _device_module(library))
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
    dist.Backend.register_backend(BACKEND, dist.ProcessGroupGloo, devices=[NAME])
    dist.Backend.default_device_backend_map[NAME] = BACKEND
    dist.Backend.backend_capability["gloo"].append(NAME)  # as it takes CUDA tensors
    # PyTorch splits the communicator of a bound group, which crashes for Gloo under another name.
    dist.ProcessGroupGloo.supports_splitting = False
    dist.device_mesh.split_group = _split_group
    return library


def _split_group(split_ranks, timeout, **_):
    """All groups get the same keys in the store, as PyTorch 2.6 to 2.9 give them."""
    c10d, group = dist.distributed_c10d, dist.new_subgroups_by_enumeration(split_ranks, timeout)[0]
    store = dist.PrefixStore(f"split {next(_splits)}", c10d._get_default_store())
    if group is not None:
        c10d._world.pg_map[group] = c10d._world.pg_map[group][0], store
    return group


def _device_module(library):
    """What ``torch.cuda`` is for CUDA."""

    def index_of(device):
        return device if isinstance(device, int | None) else torch.device(device).index

    module = types.ModuleType(f"torch.{NAME}")
    vars(module).update(
        Stream=torch.Stream,
        Event=torch.Event,
        stream=lambda stream: stream or torch.accelerator.current_stream(),
        current_stream=torch.accelerator.current_stream,
        set_stream=torch.accelerator.set_stream,
        synchronize=torch.accelerator.synchronize,
        device=lambda device: torch.accelerator.device_index(index_of(device)),
        set_device=torch.accelerator.set_device_index,
        current_device=library.current_device,
        device_count=library.device_count,
        is_available=lambda: True,
        is_initialized=lambda: True,
        get_amp_supported_dtype=lambda: [torch.float16, torch.bfloat16],
        # Random numbers come from the CPU's generator.
        manual_seed_all=lambda seed: None,
        get_rng_state=lambda device=None: torch.get_rng_state(),
        set_rng_state=lambda state, device=None: torch.set_rng_state(state),
        _is_in_bad_fork=lambda: False,
    )
    return module


def set_lag(kernel_s=0.0, collective_s=0.0):
    """Set how long each kernel or copy, and each collective, keeps its stream busy."""
    install().set_lag(kernel_s, collective_s)


def occupy(seconds):
    """Queue a kernel of that duration on the current stream."""
    install().occupy(seconds)


def take_faults():
    """The races and stray contexts since the last call, as messages."""
    library = install()
    others = set(range(library.device_count())) - {library.current_device()}
    stray = [f"a context on device {i}" for i in sorted(others) if library.take_context(i)]
    return library.take_faults().decode().splitlines() + stray


def take_waits():
    """The waits for the device since the last call."""
    return [_waits.pop(0) for _ in range(len(_waits))]


def take_collectives():
    """The collectives on device tensors since the last call."""
    return [_collectives.pop(0) for _ in range(len(_collectives))]


def take_peak_bytes():
    """The most device memory that was in use since the last call, beyond what is in use now."""
    return install().take_peak_bytes() - install().allocated_bytes()


def pinned_bytes():
    """All pinned memory that the process holds, with rounding and cached blocks."""
    return install().pinned_bytes()
