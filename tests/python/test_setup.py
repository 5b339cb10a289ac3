"""The decisions of scripts/setup.sh, on systems whose programs are stubs."""

import os
import pty
import shutil
import subprocess

import pytest
from cli_testing import ROOT

REAL = "bash cat chmod cksum cp dirname env grep ln mkdir rm sort touch true"
INSTALL = """
case "$*" in *install*) ;; *) exit 0 ;; esac
for name; do case " $UNAVAILABLE " in *" $name "*) {on_unavailable} ;; esac; done
for name; do case " $UNAVAILABLE " in *" $name "*) ;; *) echo "$name" >>installed ;; esac; done
"""
IS_INSTALLED = """
for name; do :; done
case " $ABSENT " in *" $name "*) grep -qsx -- "$name" installed || exit 1 ;; esac
"""
PYTHON = """
case "$*" in
  --version) echo Python 3.15.1 ;;
  "-m venv .venv") mkdir -p .venv/bin && cp "$0" .venv/bin/python ;;
  *"cmake>="*) printf '#!/bin/sh\\necho cmake version 4.1.0' >.venv/bin/cmake
    chmod +x .venv/bin/cmake ;;
  -) {is_usable} ;;
esac
"""
DEBIAN = {
    "dpkg-query": IS_INSTALLED + "printf installed",
    "apt-get": INSTALL.format(on_unavailable="exit 100"),
}
RHEL = {
    "rpm": IS_INSTALLED,
    "dnf": INSTALL.format(on_unavailable=":"),
    "python3": PYTHON.format(is_usable="exit 1"),
    "python3.15": PYTHON.format(is_usable=":"),
}
ROOT_ACCOUNT = {"id": "echo 0"}
SUDO_WITHOUT_PASSWORD = {"sudo": '[ "$1" != -n ] || shift; exec "$@"'}
SUDO_WITH_PASSWORD = {
    "sudo": """case $1 in
      -n) echo "sudo: a password is required" >&2; exit 1 ;;
      -v) exit "${WRONG_PASSWORD:-0}" ;;
      *) exec "$@" ;;
    esac"""
}
SUDO_REFUSED = {"sudo": 'echo "Sorry, user may not run sudo on host." >&2; exit 1'}


class System:
    """An account without root, with a compiler, Python and recent build tools, except for stubs."""

    def __init__(self, folder, stubs):
        self.folder = folder
        shutil.copytree(ROOT / "scripts", folder / "scripts")
        (folder / "pyproject.toml").touch()
        (folder / "bin").mkdir()
        for name in REAL.split():
            (folder / "bin" / name).symlink_to(shutil.which(name))
        defaults = {"uname": "echo Linux", "id": "echo 1000", "c++": "", "ninja": "echo 1.10.1"}
        defaults |= {"cmake": "echo cmake version 3.24.0", "python3": PYTHON.format(is_usable=":")}
        for name, body in (defaults | stubs).items():
            if body is not None:
                (folder / "bin" / name).write_text(f'#!/bin/sh\necho "{name} $*" >>calls\n{body}\n')
                (folder / "bin" / name).chmod(0o755)

    def set_up(self, *groups, code=0, terminal=False, **variables):
        """Run the script, and keep what it has printed and called."""
        (self.folder / "calls").write_text("")
        descriptors = pty.openpty() if terminal else ()
        done = subprocess.run(
            [self.folder / "scripts/setup.sh", *groups],
            cwd=self.folder,
            env={"PATH": str(self.folder / "bin"), **variables},
            stdin=descriptors[1] if terminal else subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=100,
        )
        for descriptor in descriptors:
            os.close(descriptor)
        assert done.returncode == code, done.stdout + done.stderr
        self.out, self.err = done.stdout, done.stderr
        self.calls = (self.folder / "calls").read_text()

    def installed(self):
        path = self.folder / "installed"
        return set(path.read_text().split()) if path.exists() else set()


@pytest.mark.parametrize("account", [ROOT_ACCOUNT, SUDO_WITHOUT_PASSWORD])
def test_an_unavailable_package_holds_back_no_other_and_is_tried_once(tmp_path, account):
    system = System(tmp_path, DEBIAN | account)
    state = {"ABSENT": "dataset-fashion-mnist libfmt-dev", "UNAVAILABLE": "dataset-fashion-mnist"}
    system.set_up("test", **state)
    assert "libfmt-dev" in system.installed()
    assert "going on without these packages of the system: dataset-fashion-mnist\n" in system.out
    system.set_up("test", **state)
    assert system.out == ""
    assert not any(word in system.calls for word in ("apt-get", "sudo", "pip --"))


@pytest.mark.parametrize("account", [{}, SUDO_REFUSED, SUDO_WITH_PASSWORD])
def test_without_root_the_set_up_goes_on(tmp_path, account):
    system = System(tmp_path, DEBIAN | account)
    system.set_up("test", ABSENT="ccache libopenmpi-dev libfmt-dev")
    assert "ccache libfmt-dev libopenmpi-dev" in system.out
    assert (system.err, system.installed()) == ("", set())
    assert "--editable .[test,torch]" in system.calls


@pytest.mark.parametrize(
    ("account", "variables", "asks", "installs"),
    [
        (SUDO_WITH_PASSWORD, {}, True, True),
        (SUDO_WITH_PASSWORD, {"WRONG_PASSWORD": "1"}, True, False),
        (SUDO_WITH_PASSWORD, {"ABSENT": "ccache"}, False, False),
        (SUDO_WITH_PASSWORD, {"CONDA_PREFIX": "/environment"}, False, False),
        (SUDO_REFUSED, {}, False, False),
    ],
)
def test_a_password_is_asked_for_only_if_it_helps(tmp_path, account, variables, asks, installs):
    system = System(tmp_path, DEBIAN | account)
    system.set_up("demo", terminal=True, **{"ABSENT": "ccache libfmt-dev"} | variables)
    assert ("sudo -v" in system.calls, "ccache" in system.installed()) == (asks, installs)


@pytest.mark.parametrize(
    ("tools", "expected"),
    [
        ({}, []),
        ({"cmake": "echo cmake version 3.22.1"}, ["cmake>=3.24"]),
        ({"cmake": "echo cmake version 3.9.0"}, ["cmake>=3.24"]),
        ({"cmake": "echo cmake version 4.0.0", "ninja": "echo 1.8.2"}, ["ninja>=1.10"]),
        ({"cmake": None, "ninja": None}, ["cmake>=3.24", "ninja>=1.10"]),
    ],
)
def test_missing_or_old_build_tools_come_from_pypi(tmp_path, tools, expected):
    system = System(tmp_path, DEBIAN | tools)
    system.set_up("--no-extras", "papers")
    assert [word for word in system.calls.split() if ">=" in word] == expected
    assert (tmp_path / ".venv").exists() == bool(expected)
    system.set_up("--no-extras", "papers")
    assert "cmake>=" not in system.calls


@pytest.mark.parametrize(
    ("unavailable", "warns"), [("none", False), ("*/whl/cpu*", False), ("*cpu*", True)]
)
def test_the_size_of_the_cuda_build_is_named_before_it_is_installed(tmp_path, unavailable, warns):
    pip = f"""case "$*" in
      *find_spec*torch* | {unavailable}) exit 1 ;;
      *torch==*) echo "pip installs PyTorch" ;;
    esac"""
    system = System(tmp_path, DEBIAN | {"python3": pip + PYTHON.format(is_usable=":")})
    system.set_up("demo")
    before, _ = system.out.split("pip installs PyTorch")
    assert ("CUDA build instead, which takes 5.5 GB" in before) == warns


def test_the_build_uses_the_cmake_from_pypi(tmp_path):
    system = System(tmp_path, DEBIAN | {"cmake": 'echo cmake version 3.22.1; [ "$#" = 1 ]'})
    system.set_up("demo")
    build = [tmp_path / "scripts/build.sh", "release", "all"]
    assert "4.1.0" in subprocess.check_output(build, env={"PATH": tmp_path / "bin"}, text=True)


@pytest.mark.parametrize(
    ("stubs", "absent", "command"),
    [
        (DEBIAN, "build-essential", "sudo apt-get install"),
        (RHEL, "gcc-c++", "sudo dnf install --setopt=strict=0"),
        ({}, "", "conda install -c conda-forge"),
    ],
)
def test_one_message_names_all_that_is_required(tmp_path, stubs, absent, command):
    system = System(tmp_path, stubs | {"c++": "exit 1", "python3": None, "python3.15": None})
    system.set_up("demo", code=1, ABSENT=absent)
    for part in ("GCC 11", "Python 3.15", f"{command} {absent}", "env create -f environment.yml"):
        assert part in system.err
    assert system.out == ""
    assert not (tmp_path / ".venv").exists()


def test_a_newer_python_is_found_beside_that_of_rhel_9(tmp_path):
    system = System(tmp_path, RHEL | ROOT_ACCOUNT)
    system.set_up("test", ABSENT="libzstd-devel ccache", UNAVAILABLE="ccache")
    assert "libzstd-devel" in system.installed()
    assert "python3.15 -m venv .venv" in system.calls


def test_make_passes_on_the_choice_of_python(tmp_path):
    system = System(tmp_path, DEBIAN | {"chosen": PYTHON.format(is_usable=":")})
    environment = {"PATH": tmp_path / "bin", "PYTHON": "chosen"}
    subprocess.run(
        [shutil.which("make"), "-f", ROOT / "Makefile", "setup"],
        cwd=system.folder,
        env=environment,
        check=True,
    )
    assert "chosen -m venv .venv" in (tmp_path / "calls").read_text()


@pytest.mark.parametrize(
    ("group", "package", "variables"),
    [("hardware", "yosys", {}), ("test", "ccache", {"GRADWIRE_TEST_STRICT": "1"})],
)
def test_a_groups_own_programs_are_required_and_in_ci_all(tmp_path, group, package, variables):
    system = System(tmp_path, DEBIAN)
    system.set_up(group, code=1, ABSENT=package, **variables)
    assert f"sudo apt-get install {package}\n" in system.err


PAPERS_PACKAGES = "dataset-fashion-mnist libbenchmark-dev libopenmpi-dev openmpi-bin"


def test_the_papers_need_no_root(tmp_path):
    system = System(tmp_path, DEBIAN | SUDO_REFUSED)
    system.set_up("--no-extras", "papers", ABSENT=PAPERS_PACKAGES)
    assert (system.err, system.installed()) == ("", set())


@pytest.mark.parametrize("own_mpi", [{}, {"mpicxx": "", "mpirun": ""}])
def test_the_papers_ask_for_a_password_unless_an_mpi_is_on_the_path(tmp_path, own_mpi):
    system = System(tmp_path, DEBIAN | SUDO_WITH_PASSWORD | own_mpi)
    system.set_up("test", terminal=True, ABSENT=PAPERS_PACKAGES)  # This leaves MPI out.
    system.set_up("--no-extras", "papers", terminal=True, ABSENT=PAPERS_PACKAGES)
    assert ("sudo -v" in system.calls) == ("openmpi-bin" in system.installed()) == (not own_mpi)


def test_the_hardware_tests_need_no_timing_tools(tmp_path):
    system = System(tmp_path, DEBIAN | SUDO_REFUSED)
    system.set_up("--no-extras", "hardware", ABSENT="opensta qflow-tech-osu018")
    assert "opensta qflow-tech-osu018" in system.out


@pytest.mark.parametrize(("strict", "code"), [("", 0), ("1", 1)])
def test_synthesis_says_that_it_is_skipped_without_the_cell_library(tmp_path, strict, code):
    variables = {"OSU018_LIBERTY": str(tmp_path / "absent.lib"), "GRADWIRE_TEST_STRICT": strict}
    script = ROOT / "hardware/synthesize.sh"
    done = subprocess.run([script], env=os.environ | variables, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (code, "")
    assert done.stderr.startswith("SKIPPED")
    assert "absent.lib" in done.stderr


def test_macos_is_told_to_use_linux(tmp_path):
    system = System(tmp_path, {"uname": "echo Darwin"})
    system.set_up("demo", code=1)
    assert "needs Linux, and this is Darwin" in system.err
    assert "docker run" in system.err
