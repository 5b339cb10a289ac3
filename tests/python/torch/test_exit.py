"""A script's end: no thread of gradwire outlives it, and no peer holds it up for long."""

import json
import re
import subprocess
import sys
from importlib import metadata, util
from pathlib import Path

import pytest
from packaging.version import Version

ROOT = Path(__file__).parents[3]
FRONT_ENDS = ["ddp", "fsdp", "sharded_optimizer", "backend", "diloco", "gossip", "pipeline"]
CLEAN = (0, "")


@pytest.fixture(scope="module")
def run():
    if not util.find_spec("torch") or Version(metadata.version("torch")) < Version("2.13"):
        pytest.skip("the backend and pipelines need PyTorch 2.13")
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
    ("front_end", "fate"),
    [
        ("diloco", "SIGKILL"),
        ("diloco", "SIGSTOP"),
        ("backend", "SIGKILL"),
        ("backend", "SIGSTOP"),
        ("gossip", "SIGSTOP"),
    ],
)
def test_a_dead_or_frozen_peer_does_not_hold_up_the_exit_until_the_time_out(run, front_end, fate):
    ((status, output),) = run("lost_peer", front_end, fate, awaited=[1])
    assert status == 0, output
    assert not re.search("Traceback|terminate|still running", output), output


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
def test_exit_handlers_can_train_or_get_an_error(run):
    for status, output in run("exit_handlers"):
        assert status == 0, output
        assert re.fullmatch(r"trained\n.*the interpreter is exiting.*\n", output), output


@pytest.mark.slow
def test_a_thread_that_wakes_during_the_shutdown_does_not_abort(run):
    assert run("woken_in_shutdown", world=1, awaited=[0]) == [CLEAN]


@pytest.mark.slow
@pytest.mark.realtime
def test_the_exit_waits_longer_for_a_thread_that_still_computes(run):
    assert run("long_last_task", world=1, awaited=[0]) == [CLEAN]
