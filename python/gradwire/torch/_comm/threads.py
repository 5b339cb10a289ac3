"""Starts all threads of ``gradwire.torch``, and ends them before the interpreter shuts down.

Python kills a thread that asks for the GIL during the shutdown, which aborts the process if that
thread is inside PyTorch. Finalizers cannot prevent this, since they run on whichever thread drops
the last reference. The exit therefore has these stages:

1. Operations in flight end or meet their time-outs, unless the script has failed. All exit handlers
   run, and the same then holds for the operations that they have begun.
2. Sessions fail their open work, and all threads are told to stop.
3. If a thread is still waiting for a peer after that, the connections are closed.
4. A thread that even this does not wake is left behind, and can no longer abort the process.

The registries need no locks, which a garbage collection or a fork could find taken: each access is
one operation on a dict or a set.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import logging
import math
import os
import queue
import sys
import threading
import time
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from gradwire import _core
from gradwire.torch._comm import finalizers, script_end
from gradwire.torch._comm.latch import Latch

JOIN_S = 2.0  #: for a thread that has been told to end
_INTERRUPTED_S = 3.0  # for one whose connections have been closed as well
_WORKING_S = 60.0  # for one that is not waiting at all, but still at work
_SETTLE_S = 0.5  # for all threads to finish their current jobs before older exit handlers run
_SILENT_S = 10.0  # for unfinished tasks, before the exit says what it waits for
_POLL_S = 0.02
_logger = logging.getLogger("gradwire.torch")


class Methods[Method: Callable[..., Any]]:
    """Bound methods, each of which is dropped with its object."""

    def __init__(self) -> None:
        self._references: dict[object, weakref.WeakMethod[Method]] = {}

    def add(self, method: Method) -> None:
        key = object()
        self._references[key] = weakref.WeakMethod(method, partial(self._references.pop, key))

    def alive(self) -> list[Method]:
        methods = [reference() for reference in self._references.copy().values()]
        return [method for method in methods if method is not None]

    def clear(self) -> None:
        self._references.clear()


#: In stage 2, these refuse further work and wake whoever waits for open work.
stoppers: Methods[Callable[[], None]] = Methods()
#: In stage 3, these make all waits for peers fail.
interrupters: Methods[Callable[[], None]] = Methods()

_threads: set[Thread] = set()
_tasks: set[Future[Any]] = set()
_callbacks: set[int] = set()
#: By thread, the groups that have lost their owner to the ``Callback`` that it is deleting.
_orphans: dict[int, list[object]] = {}
_closing: set[Latch] = set()
_is_exiting = False


def is_exiting() -> bool:
    """Tell whether the threads have been told to stop. A loop that polls must then end."""
    return _is_exiting


class Thread:
    """A running thread, for which the exit waits."""

    def __init__(
        self,
        name: str,
        run: Callable[[], object],
        stop: Callable[[], object] | None = None,
        submit: Callable[[Callable[[], None]], None] | None = None,
    ) -> None:
        """stop: makes ``run`` return soon. submit: gives it a job. Neither may block."""
        self._submit = submit
        self._stop, self._process, self._has_run = stop, os.getpid(), False
        self._clock: int | None = None
        self._thread = threading.Thread(target=self._run, args=(run,), name=name, daemon=True)
        _threads.difference_update([each for each in _threads.copy() if not each.is_running])
        _threads.add(self)  # This comes first, because Ctrl-C may interrupt the start.
        try:
            self._thread.start()
        except RuntimeError:
            _threads.discard(self)
            raise

    @property
    def is_running(self) -> bool:
        # After Ctrl-C in a join, Python takes a thread for ended although it still runs.
        return not self._has_run or self._thread.is_alive()

    def cpu_s(self) -> float:
        """Return the CPU time of a running thread, or 0 if that is unknown."""
        with contextlib.suppress(OSError):
            if self._clock is not None:
                return time.clock_gettime(self._clock)
        return 0.0

    def settle(self, deadline: float) -> None:
        """Wait until the thread has let go of the jobs that it has so far."""
        if (submit := self._submit) is not None:
            submit((reached := Latch()).set)
            while self.is_running and not reached.is_set() and time.monotonic() < deadline:
                reached.wait(_POLL_S)

    def stop(self) -> None:
        """Only the first call counts, since each one may give the thread more to do."""
        stop, self._stop = self._stop, None
        # A forked child lacks the thread, and may have inherited its locks while they were taken.
        if stop is not None and os.getpid() == self._process:
            stop()

    def join(self, seconds: float = JOIN_S) -> None:
        if threading.current_thread() is not self._thread and self._thread.is_alive():
            self._thread.join(seconds)

    def close(self) -> None:
        """Stop the thread, and wait briefly unless it is the caller."""
        self.stop()
        self.join()

    def abandon(self) -> None:
        _threads.discard(self)
        if self.is_running and self._thread.ident is not None:
            _core.park_on_terminate(self._thread.ident)

    def _run(self, run: Callable[[], object]) -> None:
        with contextlib.suppress(AttributeError, OSError):  # Not every system has this clock.
            self._clock = time.pthread_getcpuclockid(threading.get_ident())
        try:
            run()
        finally:
            self._stop = self._submit = None  # The registry must not keep the owner alive.
            self._has_run = True


class Worker:
    """Runs tasks in order on a thread of its own, which starts with the first of them.

    It replaces ``ThreadPoolExecutor(1)``, for whose tasks the exit would wait even after an error.
    """

    def __init__(self, name: str, *, holds_exit: bool = False) -> None:
        """holds_exit: a normal exit waits for the tasks, so each of them needs a time-out."""
        self._name, self._holds_exit, self._is_closed = name, holds_exit, False
        self._queue: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread: Thread | None = None
        self._lock = threading.RLock()

    def submit[Result](self, function: Callable[..., Result], *arguments: Any) -> Future[Result]:
        """Queue a task. Raises RuntimeError after ``close``, and once the interpreter exits."""
        future: Future[Result] = Future()
        with self._lock:
            if self._is_closed or _is_exiting:
                reason = "it has been closed" if self._is_closed else "the interpreter is exiting"
                raise RuntimeError(f"{self._name} takes no further work: {reason}")
            if self._thread is None:
                serve, put = partial(_serve, self._queue), self._queue.put
                self._thread = Thread(self._name, serve, partial(put, None), put)
                finalizers.register(self, self._thread.stop)
            self._queue.put(partial(_fulfill, future, partial(function, *arguments)))
            if self._holds_exit:  # This comes last, as a signal must not leave a task unqueued.
                _tasks.add(future)
                future.add_done_callback(_tasks.discard)
        return future

    def close(self, *, waits: bool = True) -> None:
        """End the thread after the tasks that are queued."""
        with self._lock:
            self._is_closed = True
        if (thread := self._thread) is not None:
            thread.stop()
            if waits:
                thread.join(JOIN_S if _is_exiting else threading.TIMEOUT_MAX)


def _serve(tasks: queue.SimpleQueue[Callable[[], None] | None]) -> None:
    while (task := tasks.get()) is not None:
        task()
        del task
    while not tasks.empty():  # A task may have been submitted just as the exit began.
        if (task := tasks.get()) is not None:
            task()


def _fulfill[Result](future: Future[Result], function: Callable[[], Result]) -> None:
    try:
        future.set_result(function())
    except BaseException as error:
        future.set_exception(error)
        del future, function  # The error's traceback would form a cycle with them.


def call[Result](
    function: Callable[[], Result], seconds: float, check: Callable[[], None]
) -> Result:
    """Make a call that may block for ever on a thread of its own.

    check: runs whenever that many seconds have passed, and gives the call up by raising.
    """
    future: Future[Result] = Future()
    ended = Latch()
    future.add_done_callback(lambda _: ended.set())
    thread = Thread("gradwire-call", partial(_fulfill, future, function))
    while not ended.wait(seconds):
        check()
    thread.join()
    try:
        return future.result()
    finally:
        del future  # An error's traceback would form a cycle with it.


def within[Result](seconds: float, function: Callable[[], Result]) -> Result:
    """Like ``call``, with a time limit. Raises TimeoutError."""

    def give_up() -> None:
        raise TimeoutError(f"no answer within {seconds:g} s")

    return call(function, seconds, give_up)


class Callback:
    """A function for a thread of PyTorch. The exit waits until that thread has let go of it."""

    def __init__(self, function: Callable[..., None]) -> None:
        self._function = function
        _callbacks.add(id(self))

    def __call__(self, *arguments: Any) -> None:
        self._function(*arguments)

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if is_finalizing():  # The module's variables may be gone.
            return
        orphans = _orphans[threading.get_ident()] = []
        try:
            del self._function  # This may drop the last reference to a session.
            if orphans:
                Thread("gradwire-release", orphans.clear)
        finally:
            _orphans.pop(threading.get_ident(), None)
            _callbacks.discard(id(self))


def protect_group(owner: object, group: object) -> None:
    """Keep a ``Callback`` from destroying the process group on one of the group's own threads.

    That thread would try to join itself and abort. owner: what the callbacks hold the group by.
    """
    finalizers.register(owner, lambda: _orphans.get(threading.get_ident(), []).append(group))


def finalize(owner: object, close: Callable[[], None]) -> None:
    """Like ``finalizers.register``, for a function that may take long and has its own time-out.

    If another thread has begun it, the exit waits for its end, as if it had called it itself.
    """

    def run() -> None:
        _closing.add(ended := Latch())
        try:
            close()
        finally:
            ended.set()
            _closing.discard(ended)

    finalizers.register(owner, run)


# --- the exit -------------------------------------------------------------------------------------


def _finish_tasks() -> None:
    """Peers may need an operation that this rank has begun and never waited for."""
    notice_at = time.monotonic() + _SILENT_S
    try:
        for task in _tasks.copy():
            while not (script_end.has_failed() or task.done()):
                if time.monotonic() >= notice_at:
                    notice_at = math.inf
                    _logger.warning(
                        "the script has ended, but other ranks may need an exchange that it has "
                        "begun. Waiting until that ends or times out; Ctrl-C gives it up"
                    )
                time.sleep(_POLL_S)
    except BaseException:  # After Ctrl-C, no later stage may take up the wait again.
        script_end.note_failure()
        raise


def _settle() -> None:
    """Let the threads free what the script has dropped, which may have other packages' finalizers.

    The exit handler of ``weakref`` fails if a thread triggers one of those while it lists them.
    """
    deadline = time.monotonic() + _SETTLE_S
    while _callbacks and time.monotonic() < deadline:
        time.sleep(_POLL_S)
    for thread in _threads.copy():
        thread.settle(deadline)


def _call_all(methods: Methods[Callable[[], None]]) -> None:
    with contextlib.ExitStack() as calls:  # An exception does not skip the others.
        for method in methods.alive():
            calls.callback(method)


def _join_all(seconds: float) -> bool:
    """Tell whether all threads have ended, including those that others have started meanwhile."""
    deadline = time.monotonic() + seconds
    while (running := [each for each in _threads.copy() if each.is_running]) or _callbacks:
        for thread in running:
            thread.stop()
        for ended in _closing.copy():
            ended.wait()
            deadline = time.monotonic() + seconds
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return True


def _await_working_threads() -> None:
    """A busy machine can delay a thread for long, but only one that is stuck uses no CPU."""
    deadline = time.monotonic() + _WORKING_S
    while time.monotonic() < deadline:
        before = {thread: thread.cpu_s() for thread in _threads.copy()}
        if _join_all(_INTERRUPTED_S):
            return
        if all(thread.cpu_s() == before.get(thread) for thread in _threads.copy()):
            return


def _end_threads() -> None:
    global _is_exiting
    try:
        _is_exiting = True
        _call_all(stoppers)
        if not _join_all(JOIN_S):
            _call_all(interrupters)
            _await_working_threads()
    finally:
        _callbacks.clear()
        for thread in _threads.copy():
            thread.abandon()


def _shut_down() -> None:
    with contextlib.ExitStack() as stages:  # Ctrl-C in one stage does not skip the others.
        # Finalizers may start further threads.
        for stage in reversed((_finish_tasks, _end_threads, finalizers.run_all, _end_threads)):
            stages.callback(stage)


def _forget_parent() -> None:
    """In a forked child, a Gloo group's destructor would join threads that do not exist."""
    for method in interrupters.alive():
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(method))
    for registry in (stoppers, interrupters, _threads, _tasks, _callbacks, _closing):
        registry.clear()


script_end.before_exit_handlers(_finish_tasks)
atexit.register(_settle)  # Handlers run newest first, and PyTorch has registered that of weakref.
script_end.after_exit_handlers(_shut_down)
os.register_at_fork(after_in_child=_forget_parent)
