"""The version differs from every release's, so that ranks of different releases notice."""

import re

import gradwire
from cli_testing import ROOT, run
from compatibility.releases import FOLDER, RELEASES


def numbers(version):
    return [int(part) for part in version.split(".")]


def test_the_package_the_library_and_the_tool_have_one_version():
    assert f'\nversion = "{gradwire.__version__}"\n' in (ROOT / "pyproject.toml").read_text()
    assert run("--version").stdout.decode().split() == ["gradwire", gradwire.__version__]


def test_every_earlier_release_is_recorded_and_tested():
    named = re.findall(r"^## (\d\S*)", (ROOT / "CHANGELOG.md").read_text("utf-8"), re.MULTILINE)
    earlier = [name for name in named if name != gradwire.__version__]
    assert set(earlier) <= set(RELEASES) == {path.parent.name for path in FOLDER.glob("*/files.*")}
    assert all(numbers(name) < numbers(gradwire.__version__) for name in earlier)


def test_a_release_does_not_change_under_its_version():
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    unreleased = changelog.partition("## Unreleased\n")[2].split("\n## ")[0]
    assert not (unreleased.strip() and f"\n## {gradwire.__version__} " in changelog)
