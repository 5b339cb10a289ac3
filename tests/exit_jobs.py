"""Small jobs that end with a real shutdown of the interpreter. `exits.py` forks their ranks.

Each takes its rank, a folder that all ranks share, and arguments. The group is already set up.
"""

import atexit
import code
import contextlib
import ctypes
import gc
import io
import multiprocessing
import os
import signal
import sys
import threading
import time
import traceback
import types
import weakref
from datetime import timedelta

import gradwire.torch
import torch
import torch.distributed as dist
from gradwire.torch._comm import threads
from gradwire.torch._layout import Layout
from gradwire.torch._session.routes.plain import PlainRoute
from gradwire.torch._session.supervisor import Supervisor
from torch.nn.parallel import DistributedDataParallel

LINGER_S = 0.2  # A thread is still at work for this long after the script has ended.
kept = []  # This stands for a script's global variables.
may_leave_threads = threading.Event()


def layer():
    torch.manual_seed(0)
    return torch.nn.Linear(64, 64)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.01)


def stepper(model, optimizer):
    def step():
        optimizer.zero_grad()
        model(torch.randn(8, 64)).sum().backward()
        optimizer.step()

    return step


def ddp(spec="lossless"):
    model = DistributedDataParallel(layer())
    optimizer = sgd(model)
    gradwire.torch.attach(model, spec)
    return stepper(model, optimizer)


def fsdp():
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    gradwire.torch.attach(model := torch.distributed.fsdp.fully_shard(layer(), mesh=mesh), "topk")
    return stepper(model, sgd(model))


def sharded_optimizer():
    model = layer()
    optimizer = gradwire.torch.ShardedOptimizer(torch.optim.SGD, model.parameters(), lr=0.01)
    return stepper(model, optimizer)


def backend():
    gradwire.torch.register_backend(min_bytes=1)
    model = DistributedDataParallel(layer(), process_group=dist.new_group(backend="gradwire"))
    return stepper(model, sgd(model))


def diloco():
    """Every step leaves a round in flight."""
    model = layer()
    return stepper(model, gradwire.torch.DiLoCo(model, sgd(model), sync_every=1, delay=1))


def gossip():
    model = layer()
    return stepper(model, gradwire.torch.GossipOptimizer(sgd(model)))


def pipeline():
    """There are two replicas of one stage, so that the gradients go through a session."""
    pipelining, rank = torch.distributed.pipelining, dist.get_rank()
    alone = [dist.new_group([each]) for each in range(2)][rank]
    stage = pipelining.PipelineStage(layer(), 0, 1, torch.device("cpu"), group=alone)
    schedule = pipelining.ScheduleGPipe(stage, 2, loss_fn=torch.nn.functional.mse_loss)
    state = gradwire.torch.attach_pipeline(schedule, replicate_group=dist.group.WORLD)
    return lambda: (schedule.step(torch.randn(8, 64), target=torch.randn(8, 64)), state)


FRONT_ENDS = {
    each.__name__: each
    for each in (ddp, fsdp, sharded_optimizer, backend, diloco, gossip, pipeline)
}


def await_file(path):
    while not path.exists():
        time.sleep(0.01)


def is_main_in(function):
    stack = traceback.walk_stack(sys._current_frames().get(threading.main_thread().ident))
    return any(frame.f_code.co_name == function for frame, _ in stack)


def linger(seconds=LINGER_S, until="_join_all"):
    """Stay at work until the exit waits for it, which may be never."""
    while not is_main_in(until):
        time.sleep(0.01)
    time.sleep(seconds)


def once_exit_waits(function):
    def run():
        linger(until="_finish_tasks")
        function()

    threading.Thread(target=run, daemon=True).start()


def register_handler(when, handler):
    if when == "after gradwire":
        atexit.register(handler)
    else:
        sys.modules["__main__"].handlers[when].append(handler)


def exit_when(condition):
    """End the script by a signal, as a launcher or a user does."""

    def send():
        while not condition():
            time.sleep(0.01)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    threading.Thread(target=send).start()


def instances(kind):
    return [each for each in gc.get_objects() if type(each) is kind]


def set_waits(**seconds):
    """Change the time limits of the exit."""
    assert seconds.keys() <= vars(threads).keys()
    vars(threads).update(seconds)


# --- the jobs -------------------------------------------------------------------------------------


def one_pass(rank, folder, spec):
    """The model goes out of scope right before the end, and nothing is arranged beyond that."""
    model = DistributedDataParallel(layer())
    if spec != "plain":
        gradwire.torch.attach(model, spec)
    model(torch.randn(8, 64)).sum().backward()
    dist.destroy_process_group()


def dropped_by_own_thread(rank, folder, front_end, raises):
    """The communication thread frees the model and its sessions, and is slow to end."""
    holder = [FRONT_ENDS[front_end]()]
    holder[0]()
    dist.barrier()
    supervisors = instances(Supervisor)
    engine, dropped = supervisors[0].engine, threading.Event()

    def drop():
        supervisors.clear()
        holder.clear()
        for _ in range(3):  # Each collection frees C++ objects that hold further cycles.
            gc.collect()
        dropped.set()
        linger()

    if front_end == "diloco":  # Its round needs the communication thread.
        instances(gradwire.torch.DiLoCo)[0].state_dict()
    engine.submit(drop)
    del engine
    dropped.wait()
    if raises:
        raise ValueError("the script's own error")


def slow_callback(rank, folder, spec):
    """A callback of ours still runs after it has let the script go on."""
    if spec == "backend":
        gradwire.torch.register_backend(min_bytes=1)
        group = dist.new_group(backend="gradwire")
        if rank == 1:
            await_file(folder / "registered")
        work = dist.all_reduce(torch.ones(64), group=group, async_op=True)
        if rank == 0:
            work.get_future().then(lambda _: linger() or print("callback ended"))
            (folder / "registered").touch()
        work.wait()
        return
    arrived, start = PlainRoute._arrived, PlainRoute.start
    kept.append(step := ddp(spec))
    step()
    step()  # DDP rebuilds its buckets in this step, for which all ranks wait.
    if rank == 0:  # The other rank's delay puts the callback on a thread of Gloo.
        PlainRoute.start = lambda *given: start(*given) or (folder / "registered").touch()
        PlainRoute._arrived = lambda *given: arrived(*given) or linger() or print("callback ended")
    else:
        await_file(folder / "registered")
    step()


def group_dropped_by_callback(rank, folder):
    """A thread of the user's group holds the last reference to the session, and so to the group."""
    group = dist.new_group(backend="gloo")
    state, _ = gradwire.torch.hook("none", group=group)
    session, layout = state._session, Layout(0, "float32", ())
    session.wait(session.start(layout, torch.ones(4)))
    if rank == 0:
        arrived = PlainRoute._arrived
        PlainRoute._arrived = lambda *given: arrived(*given) or linger()
    else:
        await_file(folder / "registered")
    transfer = session.start(layout, torch.ones(4))
    (folder / "registered").touch()
    session.wait(transfer)
    dist.destroy_process_group(group)


def lost_peer(rank, folder, front_end, fate, end, lost=0):
    """A rank, by default the store's host, dies or freezes. The other ends during an operation."""
    set_waits(JOIN_S=0.1)
    if front_end == "backend":
        gradwire.torch.register_backend(min_bytes=1)
        group = dist.new_group(backend="gradwire")

        def step():
            dist.all_reduce(torch.ones(64), group=group, async_op=True)
            dist.barrier(group, async_op=True)
    else:
        step = FRONT_ENDS[front_end]()
    kept.append(step)
    dist.barrier()
    if rank == lost:
        await_file(folder / "ready")
        (folder / "lost").touch()
        os.kill(os.getpid(), getattr(signal, fate))
    (folder / "ready").touch()
    await_file(folder / "lost")
    if front_end == "gossip":  # Its step blocks.
        (supervisor,) = instances(Supervisor)
        exit_when(lambda: supervisor.has_open_work)
    if end == "time-out":
        for supervisor in instances(Supervisor):
            supervisor.peers.timeout = timedelta(seconds=0.1)
        if front_end == "backend":
            group.set_timeout(timedelta(seconds=0.1))
    step()
    if end == "exception":
        raise ValueError("the script's own error")
    if end == "Ctrl-C":
        signal.signal(signal.SIGINT, signal.default_int_handler)
        once_exit_waits(lambda: os.kill(os.getpid(), signal.SIGINT))


def late_site(rank, folder, case):
    """Rank 0 joins the last round only during rank 1's exit, and saves alone."""
    set_waits(JOIN_S=0.1)
    kept.append(step := diloco())
    if rank == 0:
        await_file(folder / "ending")
        time.sleep(12 if case == "12 s late" else 0)
        step()
        ((state,),) = instances(gradwire.torch.DiLoCo)[0].state_dict()["diloco"].values()
        print("whole" if state["means"] else "lost")
        return
    if case == "killed":
        (folder / "ending").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if case == "notebook":
        sys.excepthook = sys.__excepthook__
        with contextlib.redirect_stderr(io.StringIO()):
            code.InteractiveInterpreter().runsource("a_typo")

    def last_step():
        step()
        once_exit_waits((folder / "ending").touch)

    atexit.register(id, Touch(folder / "ending"))
    register_handler("before torch", last_step) if case == "handler" else last_step()


class Touch:
    """Releases the other rank even if the exit has not waited for it."""

    def __init__(self, path):
        self.path = path

    def __del__(self):
        self.path.touch()


def child_of_multiprocessing(rank, folder, raises):
    """The child's task ends only if the exit waits for it."""

    def target():
        kept.append(worker := threads.Worker("gradwire-test", holds_exit=True))
        if raises:
            worker.submit(await_file, folder / "never")
            raise ValueError("the script's own error")
        worker.submit(lambda: linger(until="_finish_tasks") or print("finished", flush=True))

    (child := multiprocessing.get_context("fork").Process(target=target)).start()
    child.join()
    print("child:", child.exitcode)


def foreign_finalizer(rank, folder):
    """The communication thread has the last reference to an object with a finalizer."""
    set_waits(_SETTLE_S=threads.JOIN_S)
    kept.append(ddp())
    weakref.finalize(model := layer(), lambda: print(threading.current_thread().name))
    instances(Supervisor)[0].engine.submit(lambda: linger(until="_settle") or model)


def late_peer(rank, folder):
    """Rank 0 never waits for its broadcast, for which rank 1 comes only during rank 0's exit."""
    gradwire.torch.register_backend(min_bytes=1)
    group, values = dist.new_group(backend="gradwire"), torch.full((64,), 1.0 + rank)
    if rank == 1:
        await_file(folder / "ending")
        time.sleep(LINGER_S)
    work = dist.broadcast(values, 0, group, async_op=True)
    if rank == 0:
        (folder / "ending").touch()
    else:
        work.wait()
        print(values.unique().tolist())


def forked_child(rank, folder, front_end):
    """A child that has inherited the model exits, and its parent trains on."""
    kept.append(step := FRONT_ENDS[front_end]())
    step()
    if (child := os.fork()) == 0:
        if front_end == "backend":  # With a second group, PyTorch's own crashes in its destructor.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(dist.group.WORLD))
        return
    print("child:", os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
    step()
    step()
    dist.barrier()


def interrupted_attach(rank, folder):
    """A signal ends the wait for a rank that never attaches."""
    if rank == 0:
        await_file(folder / "never")
    exit_when(lambda: "gradwire-call" in [t.name for t in threading.enumerate() if t.is_alive()])
    gradwire.torch.hook("lossless")


def long_last_task(rank, folder):
    """A thread computes for several times as long as the exit would wait for one that is stuck."""
    set_waits(JOIN_S=0.0, _INTERRUPTED_S=0.5)
    kept.append(ddp())

    def compute():
        linger(0.0)
        end = time.monotonic() + 1.5
        while time.monotonic() < end:
            pass

    instances(Supervisor)[0].engine.submit(compute)


def exit_handlers(rank, folder, front_end, times):
    kept.append(step := FRONT_ENDS[front_end]())
    step()
    for when in times:
        register_handler(when, lambda when=when: (step(), dist.barrier(), print(when)))


def woken_in_shutdown(rank, folder):
    """A request to a stalled store cannot be cancelled, and is answered at the worst moment."""
    from gradwire.torch._comm.rendezvous import within

    set_waits(JOIN_S=0.1, _INTERRUPTED_S=0.1)
    store, has_begun = dist.HashStore(), threading.Event()
    with contextlib.suppress(TimeoutError):
        within(0.0, lambda: has_begun.set() or store.wait(["answer"]))
    has_begun.wait()
    time.sleep(LINGER_S)

    class Answer:
        def __del__(self, answer=store.set, sleep=time.sleep, seconds=LINGER_S):
            answer("answer", "")
            sleep(seconds)

    sys.modules["freed_in_shutdown"] = module = types.ModuleType("freed_in_shutdown")
    module.answer = Answer()
    may_leave_threads.set()
