"""A measurement can be repeated only if its report names a commit of this repository."""

import re
import subprocess

import pytest
from skips import needs_program

from testbed import ROOT


def git(*arguments):
    done = subprocess.run(["git", *arguments], cwd=ROOT, check=True, capture_output=True, text=True)
    return done.stdout.split()


@pytest.mark.exhaustive
def test_every_report_names_revisions_in_the_history():
    needs_program("git")
    if not (ROOT / ".git").exists() or git("rev-parse", "--is-shallow-repository") == ["true"]:
        pytest.skip("needs a full clone")
    known = {commit[:12] for commit in git("rev-list", "HEAD")}
    named = {
        (report.name, revision)
        for report in (ROOT / "bench/results").rglob("*.md")
        for revision in re.findall(r"revision ([0-9a-f]{12})", report.read_text())
    }
    assert named
    assert sorted(entry for entry in named if entry[1] not in known) == []
