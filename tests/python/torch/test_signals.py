"""Ctrl-C or a launcher's SIGTERM interrupts a wait at any moment, and leaves no lock taken."""

import itertools
import signal
import sys
import threading
import time

import pytest
from gradwire.torch._session.transfer import Pending
from gradwire.torch._session.watch import Watch

LIMIT_S = 30  # Only a call that hangs takes this long.


def is_interrupted(function, point):
    """Raise at one of the points where Python runs signal handlers, if the call has so many."""
    points = itertools.count()

    def profile(frame, event, _):
        if event in ("call", "c_return") and next(points) == point:
            raise KeyboardInterrupt

    try:
        sys.setprofile(profile)
        function()
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


def returns(function):
    thread = threading.Thread(target=function, daemon=True)
    thread.start()
    thread.join(LIMIT_S)
    return not thread.is_alive()


def waiting():
    work = Pending("step 1")
    return lambda: work.ended.wait(0.001), work.end


def waking():
    watch = Watch(threading.Event().is_set)
    return watch.wake, watch.close


@pytest.mark.parametrize("begin", [waiting, waking])
def test_what_the_exit_calls_returns_after_an_interrupt_at_any_point(begin):
    for point in itertools.count():
        call, end = begin()
        was_interrupted = is_interrupted(call, point)
        assert returns(end), point
        if not was_interrupted:
            break
    assert point > 1


def test_a_signal_that_does_not_wake_the_waiting_thread_is_still_handled():
    """A signal that arrives just before the wait has the same effect as this one."""
    work = Pending("step 1")

    def signal_own_thread():
        time.sleep(0.05)
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)
        work.ended.wait(LIMIT_S)
        work.end(TimeoutError())

    before = signal.signal(signal.SIGUSR1, lambda *_: work.end())
    try:
        threading.Thread(target=signal_own_thread).start()
        work.ended.wait()
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert work.error is None
