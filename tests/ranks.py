"""Run a function on several ranks: real processes, one Gloo group, results back to the test.

In: a function of a test file, as (rank, world, *arguments) -> picklable. Out: what each rank
returned, or the ``Failure`` that it raised. Assumes: PyTorch with torch.distributed.
"""

from __future__ import annotations

import contextlib
import gc
import importlib.util
import multiprocessing
import os
import socket
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

# Both are far above what a loaded machine needs: they end what hangs, and no test waits for them.
GROUP_TIMEOUT_S = 200.0
LIMIT_S = 300.0

# Ranks are forked from one server that has imported these. A new process and its group then cost
# about 30 ms, so every test gets its own and may patch or break whatever it likes.
PRELOADED = [
    "gradwire.torch",
    "multiprocessing.popen_forkserver",
    "pytest",
    "torch._dynamo",
    "torch.distributed.checkpoint.state_dict",
    "torch.distributed.fsdp",
]


@dataclass
class Failure:
    """An exception of a rank; ``kind`` is "killed" for one that sent nothing."""

    kind: str
    message: str
    trace: str = ""


def run_ranks(
    worker: Callable[..., Any],
    world: int,
    *arguments: Any,
    group_timeout_s: float = GROUP_TIMEOUT_S,
    limit_s: float = LIMIT_S,
) -> list[Any]:
    """Return what ``worker`` gave on each rank, Failure objects among it.

    A rank that has not ended ``limit_s`` seconds after the start is killed: "hung".
    """
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    path, name = worker.__code__.co_filename, worker.__name__
    ranks = []
    # Rank 0's store takes over this socket. No other process can get its port in between, and no
    # rank is refused for coming first, which would make it sleep before its next attempt.
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        for rank in range(world):
            ours, theirs = context.Pipe()
            place = (path, name, rank, world, port, None if rank else listener, group_timeout_s)
            process = context.Process(target=_run, args=(theirs, place, arguments), daemon=True)
            process.start()
            theirs.close()
            ranks.append((process, ours))
    deadline = time.monotonic() + limit_s
    results = [_result(connection, deadline) for _, connection in ranks]
    for process, connection in ranks:
        connection.close()
        process.join(5)
        process.kill()
    return results


def act_as_launcher(rank: int, world: int) -> None:
    """Set the variables by which frameworks recognize a distributed job."""
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(world))
    os.environ.update(LOCAL_WORLD_SIZE=str(world), MASTER_ADDR="127.0.0.1", HF_HUB_OFFLINE="1")
    if hub := sys.modules.get("huggingface_hub.constants"):  # It reads the variable only on import.
        hub.HF_HUB_OFFLINE = True


def successes(results: list[Any]) -> list[Any]:
    """Return the results, or fail with the first rank's exception."""
    for rank, result in enumerate(results):
        if isinstance(result, Failure):
            raise AssertionError(
                f"rank {rank}: {result.kind}: {result.message}\n{result.trace}"
            ) from None
    return results


def _result(connection: Connection, deadline: float) -> Any:
    try:
        if not connection.poll(max(deadline - time.monotonic(), 0.0)):
            return Failure("hung", "no result within the limit")
        return connection.recv()
    except EOFError:
        return Failure("killed", "the process ended without a result")


def _run(connection: Connection, place: tuple[Any, ...], arguments: tuple[Any, ...]) -> None:
    gc.freeze()  # a full collection would visit, and so copy, the whole inherited heap
    try:
        result = _run_worker(*place, arguments)
    except BaseException as error:
        result = Failure(type(error).__name__, str(error), traceback.format_exc())
    connection.send(result)
    # Rank 0 holds the store, and an end of any rank would hide that others wait for it for ever.
    with contextlib.suppress(OSError):
        connection.poll(LIMIT_S)  # ends when all have sent their results
    os._exit(0)  # threads of a group that has failed must not keep the process


def _run_worker(
    path: str,
    name: str,
    rank: int,
    world: int,
    port: int,
    listener: socket.socket | None,
    timeout_s: float,
    arguments: tuple[Any, ...],
) -> Any:
    import torch
    import torch.distributed as dist
    from gradwire.torch._comm import link as _link
    from gradwire.torch._session import joining as _joining

    # What the loopback of a busy machine measures would decide levels and routes at random.
    _joining.measure_link = lambda *_: _link.Link()
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    torch.set_num_threads(1)
    torch.manual_seed(1234)
    timeout = timedelta(seconds=timeout_s)
    descriptor = listener.detach() if listener else None
    store = dist.TCPStore("127.0.0.1", port, world, rank == 0, timeout, master_listen_fd=descriptor)
    store = dist.PrefixStore("default_pg", store)  # init_process_group wraps its own stores so.
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world, timeout=timeout)
    del store  # It ends with the group, as in a job.
    return getattr(_load(path), name)(rank, world, *arguments)


def _load(path: str) -> Any:
    spec = importlib.util.spec_from_file_location("worker_file", path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def free_port() -> int:
    """Return a port for a server that sets SO_REUSEADDR, as PyTorch's store does.

    The port stays bound until this process ends, so the kernel gives it to no other socket.
    """
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        port: int = holder.getsockname()[1]
        holder.detach()
    return port
