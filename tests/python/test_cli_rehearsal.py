"""`gradwire nccl --rehearse` runs a job as its child, and sums up the records that it leaves."""

import json
import os
import pty
import re
import signal
import subprocess
import sys

import pytest
from cli_testing import TOOL

MB = 10**6
REHEARSE = [TOOL, "nccl", "--rehearse", "--"]
NODE = {"PATH": os.environ["PATH"], "NCCL_SOCKET_IFNAME": "lo"}
PYTHON = [sys.executable, "-S", "-c"]


def rehearse(*command, **variables):
    return subprocess.run(
        [*REHEARSE, *command], env=NODE | variables, capture_output=True, text=True, timeout=60
    )


def job_variables(**variables):
    show = "import json, os; print(json.dumps(dict(os.environ)))"
    return json.loads(rehearse(*PYTHON, show, **variables).stdout)


@pytest.mark.parametrize("is_disabled", ["0", "1"])
def test_every_path_but_the_network_is_closed_whatever_the_user_has_set(is_disabled):
    closed = dict.fromkeys(["P2P_DISABLE", "SHM_DISABLE", "IB_DISABLE"], "1")
    closed |= dict.fromkeys(["NVLS_ENABLE", "MNNVL_ENABLE", "COLLNET_ENABLE", "WIN_ENABLE"], "0")
    opened = {f"NCCL_{name}": str(1 - int(value)) for name, value in closed.items()}
    opened |= {"NCCL_NET": "IB", "NCCL_NET_PLUGIN": "ofi", "GRADWIRE_DISABLE": is_disabled}
    found = job_variables(**opened)
    assert {name: found[f"NCCL_{name}"] for name in closed} == closed
    expected = ("Socket", "none") if is_disabled == "1" else ("gradwire", "gradwire")
    assert (found["NCCL_NET"], found["NCCL_NET_PLUGIN"]) == expected


def test_compression_is_forced_unless_the_user_has_chosen():
    assert job_variables()["NCCL_GRADWIRE_COMPRESS"] == "always"
    found = job_variables(GRADWIRE_NCCL_COMPRESS="max", GRADWIRE_NCCL_REPORT="json")
    assert (found["NCCL_GRADWIRE_COMPRESS"], found["NCCL_GRADWIRE_REPORT"]) == ("max", "json")


def test_the_jobs_status_passes_through_and_no_file_stays(tmp_path):
    for script, status in [("true", 0), ("exit 42", 42), ("kill -SEGV $$", -signal.SIGSEGV)]:
        done = rehearse("sh", "-c", f"ulimit -c 0; {script}", TMPDIR=str(tmp_path))
        assert done.returncode == status
        assert ("failed before" if status else "no process of the job has used") in done.stderr
    assert rehearse("no-such-program").returncode == 127
    assert not list(tmp_path.iterdir())


def test_the_job_inherits_the_callers_ignored_and_blocked_signals():
    show = ["grep", "-E", "SigIgn|SigBlk", "/proc/self/status"]
    ignoring = [
        *PYTHON,
        "import os, signal, sys; signal.signal(signal.SIGCHLD, signal.SIG_IGN); "
        "os.execvp(sys.argv[1], sys.argv[1:])",
    ]
    found, expected = (
        subprocess.check_output([*ignoring, *prefix, *show], env=NODE, timeout=60)
        for prefix in (REHEARSE, [])
    )
    assert found == expected


#: It prints each signal that it gets, and ends at SIGTERM.
LISTENER = """
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
print(0, flush=True)
while (number := signal.sigwait(signal.valid_signals())) != signal.SIGTERM:
    print(int(number), flush=True)
sys.exit(7)
"""


@pytest.fixture
def listener(tmp_path):
    """Yields a rehearsal of LISTENER in a session of its own, and that session's keyboard."""
    keyboard, terminal = pty.openpty()
    command = ["setsid", "--ctty", *REHEARSE, *PYTHON, LISTENER]
    variables = NODE | {"TMPDIR": str(tmp_path)}
    with subprocess.Popen(command, env=variables, stdin=terminal, stdout=subprocess.PIPE) as job:
        assert int(job.stdout.readline()) == 0
        yield job, keyboard
        job.kill()
    os.close(keyboard)
    os.close(terminal)


def test_each_signal_reaches_the_job_once(listener):
    job, keyboard = listener
    for number in (signal.SIGUSR1, signal.SIGHUP, signal.SIGINT):
        job.send_signal(number)
        assert int(job.stdout.readline()) == number
    # While the command is stopped, a copy of Ctrl-C's signal cannot merge with the original.
    job.send_signal(signal.SIGSTOP)
    os.write(keyboard, b"\x03")
    assert int(job.stdout.readline()) == signal.SIGINT
    job.send_signal(signal.SIGCONT)
    assert int(job.stdout.readline()) == signal.SIGCONT
    job.terminate()
    assert (job.stdout.read(), job.wait()) == (b"", 7)


def test_the_job_does_not_outlive_a_killed_command(listener):
    job, _ = listener
    job.kill()
    # The output ends only with the job, which the end of the session may signal first.
    assert set(map(int, job.stdout.read().split())) <= {signal.SIGHUP, signal.SIGCONT}


def records(seconds, ranks=2, peak=100 * MB, suggested=None):
    """Takes each second's megabytes of NCCL, their share on the wire, and the cause of a loss."""
    sent, wire, losses, lines = 0, 0, {}, []
    for megabytes, share, *causes in [(0, 0), *seconds]:
        sent, wire = sent + megabytes * MB, wire + round(megabytes * share * MB)
        for cause in causes:
            losses[cause] = {"bytes": losses.get(cause, {"bytes": 0})["bytes"] + megabytes * MB}
        history = {"peak_bytes": peak, "resent_bytes": 0, "budget": {"suggested_bytes": suggested}}
        record = {"sent_bytes": sent, "wire_bytes": wire, "losses": losses, "history": history}
        lines.append(json.dumps(record | {"node": {"ranks": ranks}}) + "\n")
    return "".join(lines)


@pytest.fixture
def summary(tmp_path):
    """Returns the summary of a job that leaves these logs."""

    def summary(*logs):
        for index, text in enumerate(logs):
            (tmp_path / f"{index}.jsonl").write_text(text)
        done = rehearse("sh", "-c", f"cp '{tmp_path}'/*.jsonl \"$NCCL_GRADWIRE_REHEARSAL\"")
        assert done.returncode == 0
        return done.stderr

    return summary


WARM = [(100, 0.25)] * 16


def test_the_share_leaves_out_the_start_and_the_final_checkpoint(summary):
    start, checkpoint = [(5000, 0.85), *[(100, 0.7, "warming_up")] * 4], [(900, 0.85)] * 2
    text = summary(records([*start, *WARM, *checkpoint]), records([(300, 0.05)] * 23))
    assert "Once warm, the plugin sent 10.0% of NCCL's bytes." in text
    assert "need 100.0 MB in a cluster of 2 GPUs, and up to 200.0 MB with more" in text
    assert "speed of this run means nothing" in text
    assert len(text.splitlines()) == 4


def test_the_history_leaves_out_the_final_checkpoint(summary):
    steps = records(WARM)
    checkpoint = records([*WARM, (900, 0.85)], peak=300 * MB).splitlines(keepends=True)[-1]
    assert "need 100.0 MB" in summary(steps + checkpoint)


@pytest.mark.parametrize(
    ("seconds", "reason"),
    [
        (WARM[:8], "less than ten seconds"),
        (WARM[:9], None),
        ([(100, 0.7, "warming_up")] * 8 + WARM[:8], "still filling"),
        ([(100, 0.7, "warming_up")] * 6 + WARM[:10], None),
        ([(100, 0.30)] * 10 + WARM[:6], "still changing"),
        ([(100, 0.28)] * 10 + WARM[:6], None),
    ],
)
def test_a_run_that_was_too_short_says_so(summary, seconds, reason):
    text = summary(records(seconds))
    assert ("Once warm" in text) == (reason is None)
    if reason:
        assert re.search(f"too short to tell: .*{reason}", text)
        assert "at least 100.0 MB" in text


def test_too_little_memory_is_named_with_the_budget_and_the_need_of_one_node(summary):
    text = summary(*[records([(100, 0.6, "no_memory")] * 16, 4, suggested=1200 * MB)] * 4)
    assert "memory was too small to tell" in text
    assert "Once warm" not in text
    assert "GRADWIRE_NCCL_HISTORY=1200MB" in text
    assert "need 300.0 MB in a cluster of 4 GPUs, and up to 400.0 MB" in text


def test_late_ranks_are_named(summary):
    assert "ranks were late" in summary(records([(90, 0.25), (10, 0.25, "peer_is_behind")] * 10))


def test_a_job_without_traffic_or_repeats_is_told_so(summary):
    assert "needs two GPUs" in summary(records([]))
    assert "no data was sent repeatedly" in summary(records(WARM, peak=0))


def test_a_damaged_log_gives_no_result_but_a_killed_ranks_last_line_is_ignored(summary):
    assert "Once warm" in summary(records(WARM) + '{"sent_by')
    assert "no summary: a rank's record cannot be read" in summary("{}\n" + records(WARM))
    assert "could not write its records" in summary("")


def test_a_folder_that_cannot_be_made_stops_the_job_before_it_starts():
    done = rehearse("echo", "ran", TMPDIR="/no/such/folder")
    assert (done.returncode, done.stdout) == (2, "")
    assert "/no/such/folder" in done.stderr
