"""Run the jobs of `exit_jobs.py` in forked processes, which share one import of PyTorch.

    python tests/exits.py 1000    counts the aborts and tracebacks in that many exits
    python tests/exits.py         serves the tests: one JSON line in and one out for each job

Unlike a child of multiprocessing, each rank goes through the interpreter's whole shutdown.
"""

import atexit
import collections
import ctypes
import gc
import importlib
import json
import os
import signal
import socket
import sys
import tempfile
import threading
import time
import weakref
from datetime import timedelta
from pathlib import Path

LIMIT_S = 250.0  # This is far above what an exit takes, and below the group's time-out.
SPECS = ("lossless", "dgc", "none")
AT_ONCE = 6  # These processes keep two cores busy.
handlers = {"before torch": [], "before gradwire": []}  # A job can add its own.
atexit.register(lambda: [handler() for handler in handlers["before torch"]])
importlib.import_module("torch")
atexit.register(lambda: [handler() for handler in handlers["before gradwire"]])

import exit_jobs  # noqa: E402
import torch  # noqa: E402
import torch._dynamo  # noqa: E402
import torch.distributed as dist  # noqa: E402
from gradwire.torch._comm.link import Link  # noqa: E402
from gradwire.torch._session import joining  # noqa: E402


class ThreadReport:
    """atexit frees the arguments of its handlers after the last call, and this one last of all."""

    def __del__(self):
        names = [each.name for each in threading.enumerate() if each.name.startswith("gradwire")]
        if names and not exit_jobs.may_leave_threads.is_set():
            print("still running:", *names, flush=True)


def run_rank(job, arguments, rank, world, listener, folder):
    output = os.open(folder / f"{rank}.txt", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    atexit.register(id, ThreadReport())
    if "triton" in sys.modules:  # CUDA builds import it, and it reports frozen objects as leaks.
        atexit.register(gc.unfreeze)
    timeout, port = timedelta(seconds=3 * LIMIT_S), listener.getsockname()[1]
    descriptor = None if rank else listener.detach()
    listener.close()
    place = "127.0.0.1", port, world, rank == 0, timeout
    # Closing a server would give the threads of a single rank time to end by themselves.
    store = dist.TCPStore(*place, master_listen_fd=descriptor) if world > 1 else dist.HashStore()
    store = dist.PrefixStore("default_pg", store)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=world, timeout=timeout)
    del store
    getattr(exit_jobs, job)(rank, folder, *arguments)


def status_of(process, seconds):
    deadline = time.monotonic() + seconds
    while (ended := os.waitpid(process, os.WNOHANG))[0] == 0:
        if time.monotonic() > deadline:
            os.kill(process, signal.SIGKILL)
            os.waitpid(process, 0)
            return "hung"
        time.sleep(0.01)
    return os.waitstatus_to_exitcode(ended[1])


def start(job, arguments, world):
    folder, processes = Path(tempfile.mkdtemp()), []
    listener = socket.create_server(("127.0.0.1", 0))
    for rank in range(world):
        if (process := os.fork()) == 0:
            run_rank(job, arguments, rank, world, listener, folder)
            sys.exit()
        processes.append(process)
    listener.close()
    return folder, processes


def finish(folder, processes, awaited):
    """Return the status and output of the awaited ranks. The others are killed after those."""
    statuses = [status_of(processes[rank], LIMIT_S) for rank in awaited]
    for rank in set(range(len(processes))) - set(awaited):
        status_of(processes[rank], 0.0)
    outputs = [(folder / f"{rank}.txt").read_text() for rank in awaited]
    for path in folder.iterdir():
        path.unlink()
    folder.rmdir()
    return list(zip(statuses, outputs, strict=True))


def hasten_exits():
    """Skip PyTorch's own clean-up before and after the shutdown, which would double the cost.

    Threads then have less time to end by themselves.
    """
    for finalizer, info in weakref.finalize._registry.items():
        if getattr(info.func, "__module__", "") == "torch.library":
            finalizer.atexit = False
    library = ctypes.CDLL(None)
    library.on_exit(library._exit, None)


def count(exits, specs):
    hasten_exits()
    print(Path(exit_jobs.gradwire.__file__).parent, flush=True)
    found = {spec: collections.Counter() for spec in specs}
    waiting = collections.deque(specs[number % len(specs)] for number in range(exits))
    running = collections.deque()
    while waiting or running:
        while waiting and len(running) < AT_ONCE:
            running.append((spec := waiting.popleft(), start("one_pass", [spec], 1)))
        spec, job = running.popleft()
        ((status, output),) = finish(*job, [0])
        faults = {
            "aborts": status != 0,
            "tracebacks": "Traceback" in output,
            "threads left": "still running" in output,
        }
        found[spec].update({"exits": 1} | {name: int(has) for name, has in faults.items()})
        if status != 0 or faults["tracebacks"]:
            print(f"{spec}: status {status}: {output.strip().splitlines()[-1:]}", flush=True)
        if (done := exits - len(waiting) - len(running)) % 50 == 0:
            print(done, "exits:", dict(sum(found.values(), collections.Counter())), flush=True)
    for spec, counts in found.items():
        print(spec, dict(counts))
    return any(counts.total() > counts["exits"] for counts in found.values())


if __name__ == "__main__":
    os.environ.update(GLOO_SOCKET_IFNAME="lo", TORCH_CPP_LOG_LEVEL="ERROR")
    torch.set_num_threads(1)
    joining.measure_link = lambda *_: Link()
    gc.freeze()  # A collection in a child would copy the whole inherited heap.
    if len(sys.argv) > 1:
        sys.exit(count(int(sys.argv[1]), sys.argv[2:] or SPECS))
    import torch.distributed.fsdp
    import torch.distributed.pipelining

    # In the tests, a slow machine must not make these expire.
    exit_jobs.set_waits(JOIN_S=LIMIT_S, _INTERRUPTED_S=LIMIT_S)
    exit_jobs.set_waits(_SETTLE_S=0.0)  # A lingering thread would use up all of it.
    gc.freeze()
    for line in sys.stdin:
        *job, awaited = json.loads(line)
        print(json.dumps(finish(*start(*job), awaited)), flush=True)
