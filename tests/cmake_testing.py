"""Small CMake projects that use gradwire's modules."""

import subprocess
from pathlib import Path

MODULES = Path(__file__).resolve().parents[1] / "cmake"


def configure(folder, text, **variables):
    start = "cmake_minimum_required(VERSION 3.24)\nproject(user NONE)\n"
    (folder / "CMakeLists.txt").write_text(start + text)
    command = ["cmake", "-GNinja", "-S", folder, "-B", folder / "build"]
    command += [f"-D{k}={v}" for k, v in {"CMAKE_MODULE_PATH": MODULES, **variables}.items()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return " ".join(done.stderr.split()) if done.returncode else None


def answer(folder):
    subprocess.run(["cmake", "--build", folder / "build"], check=True)
    return subprocess.call(folder / "build/main")
