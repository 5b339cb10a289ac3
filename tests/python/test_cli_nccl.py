"""`gradwire nccl` selects the plugin for a command, unless the node has something better."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys

import pytest
from cli_testing import TOOL

FOLDER = TOOL.resolve().parent
PLUGIN = FOLDER / "libnccl-net-gradwire.so"
SELECTED = {"NCCL_NET_PLUGIN": "gradwire", "NCCL_NET": "gradwire", "LD_LIBRARY_PATH": str(FOLDER)}
FORCED = {"GRADWIRE_NCCL_FORCE": "1"}
SHOW = [sys.executable, "-S", "-c", "import json, os; print(json.dumps(dict(os.environ)))"]


def nccl(*arguments, tool=TOOL, prefix=(), **variables):
    base = {"PATH": os.environ["PATH"], "NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}
    command = [*prefix, tool, "nccl", *arguments]
    return subprocess.run(command, env=base | variables, capture_output=True, text=True, timeout=60)


def job_variables(done):
    assert done.returncode == 0, done.stderr
    return {name: v for name, v in json.loads(done.stdout).items() if name in SELECTED | FORCED}


def test_the_command_gets_the_variables_and_keeps_its_library_path():
    done = nccl("--", *SHOW, NCCL_SOCKET_IFNAME="of-another-node")
    assert (job_variables(done), done.stderr) == (SELECTED, "")
    found = job_variables(nccl(*SHOW, LD_LIBRARY_PATH="/driver"))
    assert found == SELECTED | {"LD_LIBRARY_PATH": f"{FOLDER}:/driver"}


@pytest.mark.parametrize("separator", [[], ["--"]])
def test_arguments_reach_the_command_unchanged(separator):
    words = ["--force", "-d", "--", "", "a b", "--help", "-19", "file:///x"]
    assert nccl(*separator, "printf", "%s\n", *words).stdout.splitlines() == words


def test_the_command_replaces_the_process():
    assert nccl("sh", "-c", "exit 42").returncode == 42
    assert nccl("sh", "-c", "kill -TERM $$").returncode == -signal.SIGTERM
    assert int(nccl("sh", "-c", "echo $PPID").stdout) == os.getpid()
    ignored = ["grep", "SigIgn", "/proc/self/status"]
    assert nccl(*ignored).stdout == subprocess.check_output(ignored, text=True)
    missing = nccl("no-such-program")
    assert missing.returncode == 127
    assert "no-such-program: cannot run" in missing.stderr


def test_the_printed_variables_work_in_a_shell_from_any_prefix(tmp_path):
    prefix = tmp_path / "it's a $prefix"
    for source, folder in [(TOOL, "bin"), (PLUGIN, "lib/gradwire")]:
        (prefix / folder).mkdir(parents=True)
        shutil.copy(source, prefix / folder)
    script = nccl(tool=prefix / "bin/gradwire").stdout + 'exec "$@"'
    for before, rest in [({}, ""), ({"LD_LIBRARY_PATH": "/driver"}, ":/driver")]:
        command = ["/bin/sh", "-uc", script, "sh", *SHOW]
        found = job_variables(subprocess.run(command, env=before, capture_output=True, text=True))
        assert found == SELECTED | {"LD_LIBRARY_PATH": f"{prefix}/lib/gradwire{rest}"}

    (prefix / "lib/gradwire" / PLUGIN.name).write_text("damaged")
    assert "cannot load" in nccl("true", tool=prefix / "bin/gradwire").stderr
    (prefix / "lib/gradwire" / PLUGIN.name).unlink()
    missing = nccl("true", tool=prefix / "bin/gradwire")
    assert (missing.returncode, f"{PLUGIN.name} is not in" in missing.stderr) == (4, True)


def test_the_variables_for_kubernetes_include_the_images_library_path():
    text = nccl("--kubernetes", "--force", LD_LIBRARY_PATH="/driver").stdout
    assert text.startswith("env:\n")
    found = {n: json.loads(v) for n, v in re.findall(r"  - name: (.*)\n    value: (.*)", text)}
    assert found == SELECTED | FORCED | {"LD_LIBRARY_PATH": f"{FOLDER}:/driver"}


@pytest.mark.parametrize(
    "arguments", [["--kubernetes", "true"], ["--forse", "true"], ["--force=maybe", "true"]]
)
def test_wrong_usage_runs_nothing(arguments):
    done = nccl(*arguments[:-1], "echo", "ran")
    assert (done.returncode, done.stdout) == (1, "")


def test_a_bad_setting_stops_the_job_before_it_starts():
    done = nccl("echo", "ran", GRADWIRE_NCCL_SOCKETS="many")
    assert (done.returncode, done.stdout) == (1, "")
    assert "GRADWIRE_NCCL_SOCKETS is 'many'" in done.stderr


@pytest.mark.parametrize("source", ["network", "plugin", "file", "library"])
def test_another_transport_is_kept_unless_forced(tmp_path, source):
    (tmp_path / ".nccl.conf").write_text("# NCCL_NET=IB\nNCCL_NET_PLUGIN=ofi\n")
    shutil.copy(PLUGIN, tmp_path / "libnccl-net.so")
    variables, cause = {
        "network": ({"NCCL_NET": "IB"}, "NCCL_NET selects 'IB'"),
        "plugin": ({"NCCL_NET_PLUGIN": "ofi"}, "NCCL_NET_PLUGIN selects 'ofi'"),
        "file": ({"HOME": str(tmp_path)}, "NCCL_NET_PLUGIN selects 'ofi'"),
        "library": ({"LD_LIBRARY_PATH": str(tmp_path)}, "libnccl-net.so"),
    }[source]
    kept = nccl(*SHOW, **variables)
    assert job_variables(kept) == {name: v for name, v in variables.items() if name != "HOME"}
    assert re.fullmatch(f"gradwire: the NCCL plugin is not used: .*{cause}.*--force\n", kept.stderr)
    assert nccl(**variables).stdout == ""
    forced = job_variables(nccl("--force", *SHOW, **variables))
    assert forced | {"LD_LIBRARY_PATH": str(FOLDER)} == SELECTED | FORCED


def test_a_job_that_has_chosen_tcp_gets_the_plugin():
    assert job_variables(nccl(*SHOW, NCCL_NET="Socket")) == SELECTED | FORCED
    assert job_variables(nccl(*SHOW, NCCL_NET_PLUGIN="none")) == SELECTED


# In a mount namespace of its own, this gives the node an InfiniBand port.
WITH_INFINIBAND = """
mount -t tmpfs none /sys/class && mount -t tmpfs none /dev || exit 99
mkdir -p /sys/class/infiniband/mlx5_0/ports/1 /dev/infiniband/uverbs0
echo "4: ACTIVE" > /sys/class/infiniband/mlx5_0/ports/1/state
exec "$@"
"""


def test_infiniband_is_kept_unless_forced():
    prefix = ["unshare", "--map-root-user", "--mount", "sh", "-c", WITH_INFINIBAND, "sh"]
    if subprocess.run([*prefix, "true"], capture_output=True).returncode:
        pytest.skip("needs a mount namespace")
    kept = nccl(*SHOW, prefix=prefix, NCCL_IB_DISABLE="0", NCCL_NET="gradwire")
    assert job_variables(kept) == {}
    assert re.search(r"is not used: .*InfiniBand or RoCE \(mlx5_0\).*--force", kept.stderr)
    forced = nccl("--force", *SHOW, prefix=prefix, NCCL_IB_DISABLE="0")
    assert job_variables(forced) == SELECTED | FORCED
    assert job_variables(nccl(*SHOW, prefix=prefix)) == SELECTED
