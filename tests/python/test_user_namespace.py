"""The demos get their links in a user namespace, or learn why they cannot."""

import os
import shutil
import subprocess

import pytest

from testbed import user_namespace

PROGRAM = """
import subprocess, sys
from testbed import links

with links.network(links.Link(100, 0), 2) as spaces:
    subprocess.run(["tc", "-n", spaces[0], "qdisc", "show"], check=True)
print(open("/proc/self/uid_map").read().split()[2], "user")
sys.exit(7)
"""


def test_a_module_shapes_a_link_in_a_user_namespace(tmp_path, monkeypatch, capfd):
    if subprocess.run(["unshare", "-rnm", "true"], capture_output=True).returncode:
        pytest.skip("needs user namespaces")
    (tmp_path / "shapes_a_link.py").write_text(PROGRAM)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("PATH", "/usr/bin:/bin")
    try:
        assert user_namespace.run_module("shapes_a_link") == 7
    except user_namespace.UnavailableError as reason:
        pytest.skip(f"needs links in user namespaces: {reason}")
    output = capfd.readouterr().out
    assert "rate 100Mbit" in output
    assert output.endswith("\n1 user\n")


@pytest.mark.parametrize(
    ("refused", "reason"),
    [("*", "forbids user namespaces"), ("*testbed*", "cannot shape links on this system")],
)
def test_a_refusal_is_explained(tmp_path, monkeypatch, refused, reason):
    for name in ("unshare", "ip", "tc"):
        script = f'case "$*" in {refused}) echo "Operation not permitted" >&2; exit 1;; esac'
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with pytest.raises(user_namespace.UnavailableError, match=rf"{reason} \(Operation not"):
        user_namespace.run_module("platform")


def test_a_missing_program_is_named(monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda program, **_: program != "tc")
    with pytest.raises(user_namespace.UnavailableError, match="tc of iproute2 is not installed"):
        user_namespace.run_module("platform")
