"""A script's end: a normal one loses nothing, a failed one is prompt, and no thread outlives it."""

import json
import re
import subprocess
import sys
from importlib import util
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
FRONT_ENDS = ["ddp", "fsdp", "sharded_optimizer", "backend", "diloco", "gossip", "pipeline"]
CLEAN = (0, "")


@pytest.fixture(scope="module")
def run():
    if not util.find_spec("torch"):
        pytest.skip("needs PyTorch")
    command = [sys.executable, "-W", "ignore", ROOT / "tests/exits.py"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as server:

        def run_job(job, *arguments, world=2, awaited=(0, 1)):
            print(json.dumps([job, arguments, world, awaited]), file=server.stdin, flush=True)
            return [tuple(result) for result in json.loads(server.stdout.readline())]

        yield run_job


def test_one_module_starts_all_threads():
    starts = re.compile(r"threading\.(Thread|Timer)\b|ThreadPool|start_new_thread")
    package = ROOT / "python/gradwire"
    found = {
        path.relative_to(package).as_posix()
        for path in package.rglob("*.py")
        if "doctor" not in path.relative_to(package).parts and starts.search(path.read_text())
    }
    assert found == {"torch/_comm/threads.py"}


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_the_exit_waits_for_a_thread_that_has_dropped_the_last_reference(run, front_end):
    assert run("dropped_by_own_thread", front_end, False) == [CLEAN] * 2


@pytest.mark.slow
@pytest.mark.parametrize("front_end", ["ddp", "diloco"])
def test_after_an_exception_only_the_scripts_traceback_is_printed(run, front_end):
    for status, output in run("dropped_by_own_thread", front_end, True):
        assert (status, output.count("Traceback")) == (1, 1), output
        assert output.strip().endswith("the script's own error")


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["none", "backend"])
def test_the_exit_waits_for_a_callback(run, spec):
    assert run("slow_callback", spec) == [(0, "callback ended\n"), CLEAN]


@pytest.mark.slow
def test_a_callback_does_not_destroy_the_group_on_its_own_thread(run):
    assert run("group_dropped_by_callback") == [CLEAN] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("front_end", "fate", "end"),
    [
        ("diloco", "SIGKILL", "return"),
        ("diloco", "SIGSTOP", "time-out"),
        ("backend", "SIGKILL", "return"),
        ("backend", "SIGSTOP", "time-out"),
        ("gossip", "SIGSTOP", "return"),
    ],
)
def test_a_closed_connection_or_the_time_out_ends_the_wait_for_a_peer(run, front_end, fate, end):
    lost = int(end == "time-out")  # Asking a frozen store for the cause would leave a thread.
    ((status, output),) = run("lost_peer", front_end, fate, end, lost, awaited=[1 - lost])
    assert status == 0, output
    assert not re.search("Traceback|terminate|still running", output), output


@pytest.mark.slow
@pytest.mark.parametrize("front_end", ["diloco", "backend"])
@pytest.mark.parametrize(("end", "expected"), [("exception", 1), ("Ctrl-C", 0)])
def test_a_failed_or_interrupted_exit_does_not_wait_for_a_peer(run, front_end, end, expected):
    ((status, output),) = run("lost_peer", front_end, "SIGSTOP", end, awaited=[1])
    assert (status, output.count("Traceback")) == (expected, 1), output
    assert not re.search("terminate|still running", output), output


@pytest.mark.slow
@pytest.mark.parametrize(("raises", "end"), [(False, "finished\nchild: 0"), (True, "child: 1")])
def test_a_child_of_multiprocessing_finishes_its_tasks_unless_it_has_raised(run, raises, end):
    ((status, output),) = run("child_of_multiprocessing", raises, world=1, awaited=[0])
    assert status == 0, output
    assert output.strip().endswith(end)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["12 s late", "notebook", "handler"])
@pytest.mark.exhaustive(except_for=["notebook", "handler"])
def test_a_late_site_saves_the_last_round(run, case):
    saver, (status, output) = run("late_site", case)
    assert (saver, status) == ((0, "whole\n"), 0)
    notices = "1" if case == "12 s late" else "0,1"  # A busy machine can make any site that late.
    assert re.fullmatch(f"(the script has ended, .*Ctrl-C gives it up\n){{{notices}}}", output)


@pytest.mark.slow
def test_a_rank_that_saves_without_a_round_says_so(run):
    ((status, output),) = run("late_site", "killed", awaited=[0])
    assert status == 0, output
    assert re.search("rank 0 saves a state without the round after step 1.*has died", output)


@pytest.mark.slow
def test_threads_drop_their_objects_before_weakref_lists_its_finalizers(run):
    assert run("foreign_finalizer", world=1, awaited=[0]) == [(0, "gradwire-exchange\n")]


@pytest.mark.slow
def test_a_late_peer_gets_an_operation_that_nobody_waited_for(run):
    assert run("late_peer") == [CLEAN, (0, "[1.0]\n")]


@pytest.mark.slow
@pytest.mark.parametrize("front_end", ["ddp", "backend", "diloco"])
def test_a_forked_child_exits_cleanly_and_its_parent_trains_on(run, front_end):
    assert run("forked_child", front_end) == [(0, "child: 0\n")] * 2


@pytest.mark.slow
def test_the_wait_for_other_ranks_ends_with_an_interrupted_script(run):
    assert run("interrupted_attach", awaited=[1]) == [CLEAN]


@pytest.mark.slow
@pytest.mark.parametrize("front_end", FRONT_ENDS)
def test_exit_handlers_can_train_whenever_they_were_registered(run, front_end):
    times = ["after gradwire", "before gradwire", "before torch"]
    if front_end == "fsdp":  # PyTorch has removed FSDP2's operators by then.
        times.pop()
    assert run("exit_handlers", front_end, times) == [(0, "\n".join(times) + "\n")] * 2


@pytest.mark.slow
def test_a_thread_that_wakes_during_the_shutdown_does_not_abort(run):
    assert run("woken_in_shutdown", world=1, awaited=[0]) == [CLEAN]


@pytest.mark.slow
@pytest.mark.realtime
def test_the_exit_waits_longer_for_a_thread_that_still_computes(run):
    assert run("long_last_task", world=1, awaited=[0]) == [CLEAN]
