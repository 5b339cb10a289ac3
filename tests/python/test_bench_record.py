"""bench.record saves what a benchmark prints, and nothing of a run that fails."""

import os
import subprocess
import sys

from bench.common import machine
from testbed import ROOT

BENCHMARK = """import sys
print(sys.argv[1])
sys.exit(int(sys.argv[2]))
"""


def record(folder, *arguments):
    (folder / "printing.py").write_text(BENCHMARK)
    command = [sys.executable, "-m", "bench.record", *arguments]
    variables = os.environ | {"PYTHONPATH": f"{ROOT}:{folder}"}
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)


def test_results_are_saved_with_their_command_and_revision(tmp_path):
    record(tmp_path, "new/results.md", "printing", "replaced", "0")
    done = record(tmp_path, "new/results.md", "printing", "| a | b |", "0")
    assert (done.returncode, done.stdout) == (0, "| a | b |\n")
    record(tmp_path, "--append", "new/results.md", "printing", "--plain", "0")
    text = (tmp_path / "new/results.md").read_text()
    assert f"`python -m printing '| a | b |' 0`, revision {machine.revision()}." in text
    assert "\n\n| a | b |\n\n# printing\n" in text
    assert text.endswith("\n\n```text\n--plain\n```\n")
    assert "replaced" not in text


def test_a_failed_run_keeps_the_earlier_results(tmp_path):
    (tmp_path / "results.md").write_text("earlier")
    done = record(tmp_path, "results.md", "printing", "half", "3")
    assert (done.returncode, done.stderr) == (1, "printing failed with status 3\n")
    assert (tmp_path / "results.md").read_text() == "earlier"
