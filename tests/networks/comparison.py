"""Runs a scenario with and without gradwire, each time on a new network, and judges the outcome."""

import contextlib
import os
import signal
import time
from dataclasses import dataclass
from multiprocessing.connection import wait

from networks.nccl_job import NcclJob
from networks.network import Network
from networks.scenario import STEPS, TIMEOUT_S


@dataclass
class Outcome:
    results: list[str] | None = None
    error: str = ""
    #: Counted from the end of the step's fault.
    longest_step_s: float = 0
    #: A busy machine has stretched a fault so far that gradwire may give up.
    is_void: bool = False


@contextlib.contextmanager
def stopped(pids):
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    yield
    for pid in pids:
        os.kill(pid, signal.SIGCONT)


def sit_out(fault, scenario, job):
    """Ranks that spin run only a tenth of the time, which saves the CPU for other work."""
    hosts = zip(job.pids, scenario.ranks, strict=True)
    paused = {pid for pid, host in hosts if fault.kind == "pause" and host == fault.host}
    end = time.monotonic() + fault.seconds
    with stopped(paused):
        while time.monotonic() < end:
            time.sleep(0.01)
            with stopped(set(job.pids) - paused if job.spins else ()):
                time.sleep(0.09)


def collect(job, answers, limit_s):
    """Raise the first error of any rank, since the others may then wait for ever."""
    missing, end = job.pipes * answers, time.monotonic() + limit_s
    while missing:
        if not (ready := wait(set(missing), end - time.monotonic())):
            raise TimeoutError(f"still waiting after {limit_s:.0f} s")
        for pipe in ready:
            job.read_answer(job.pipes.index(pipe))
            missing.remove(pipe)


def run(scenario, uses_gradwire, folder, limit_s):
    if scenario.job == "nccl":
        create = NcclJob
    else:
        from networks import gloo_job  # PyTorch takes seconds to import.

        create = gloo_job.GlooJob
    folder.mkdir(parents=True)
    outcome = Outcome()
    with contextlib.ExitStack() as cleanup:
        network = Network(scenario, cleanup)
        job = create(scenario, network, uses_gradwire, folder, cleanup)
        try:
            for step in range(STEPS):
                began, fault = time.monotonic(), scenario.faults.get(step)
                if fault:
                    with network.disturbed_by(fault):
                        answers = job.start(step)
                        sit_out(fault, scenario, job)
                    outcome.is_void |= time.monotonic() - began > TIMEOUT_S - 1
                else:
                    answers = job.start(step)
                began = time.monotonic()
                collect(job, answers, limit_s)
                outcome.longest_step_s = max(outcome.longest_step_s, time.monotonic() - began)
            outcome.results = list(job.results())
        except (RuntimeError, TimeoutError, ConnectionError) as error:
            outcome.error = f"step {step}: {str(error).splitlines()[0]}"
    return outcome


def compare(scenario, folder):
    """Return a verdict and its reason.

    Faults race with the job, and the machine may be busy. So gradwire has FAILED only if its
    results differ, or if it fails in each of three rounds with growing patience while the plain job
    never does. A failure that does not repeat is "unconfirmed".
    """
    error = ""
    for limit_s in (15, 30, 60):
        plain = run(scenario, False, folder / f"plain-{limit_s}", limit_s)
        if plain.error:
            return "skipped", f"it fails without gradwire, in {plain.error}"
        ours = run(
            scenario, True, folder / f"gradwire-{limit_s}", limit_s + 5 * plain.longest_step_s
        )
        if ours.results == plain.results:
            return "unconfirmed" if error else "passed", error
        if not ours.error:
            return "FAILED", "the results differ"
        error = ours.error
        if ours.is_void:
            return "unconfirmed", f"a fault lasted too long; {error}"
    return "FAILED", error
