"""PYTHONPATH=tests python -m file_faults [--sample N] [SCENARIO...], as root."""

import argparse
import contextlib
import ctypes
import os
import random
import subprocess
import sys
import tempfile

import gradwire
from cli_testing import TOOL

from file_faults.injection import Runner
from file_faults.scenarios import SCENARIOS, mounted, write_inputs
from file_faults.sweep import Sweep


@contextlib.contextmanager
def private_scratch():
    """Mounts and host names change only in namespaces of this process."""
    new_mounts, new_host_name = 0x20000, 0x4000000
    if ctypes.CDLL(None).unshare(new_mounts | new_host_name) != 0:
        sys.exit("cannot create namespaces; run this as root")
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    with tempfile.TemporaryDirectory() as scratch, mounted("tmpfs", scratch):
        os.umask(0o022)
        os.makedirs(f"{scratch}/work/in")
        os.chdir(f"{scratch}/work/in")
        write_inputs()
        os.chdir("..")
        yield scratch


def sample(faults, count):
    """Half of them are at renames, at which the files change."""
    random.Random(0).shuffle(faults)
    renames = [fault for fault in faults if fault.call.startswith("rename")][: count // 2]
    return renames + [fault for fault in faults if fault not in renames][: count - len(renames)]


def main():
    parser = argparse.ArgumentParser(usage=__doc__, epilog=" ".join(SCENARIOS))
    parser.add_argument("scenarios", nargs="*", default=list(SCENARIOS))
    parser.add_argument("--sample", type=int, help="try only so many faults of each scenario")
    arguments, failures = parser.parse_args(), 0
    with private_scratch() as scratch:
        runner = Runner(TOOL, scratch)
        for name in arguments.scenarios:
            sweep, before = Sweep(SCENARIOS[name], runner), failures
            faults = sample(sweep.faults, arguments.sample) if arguments.sample else sweep.faults
            for fault in faults:
                try:
                    sweep.check(fault)
                except (AssertionError, OSError, ValueError, gradwire.GradwireError) as error:
                    failures += 1
                    print(f"{name}: {fault.kind} at {fault.call}\n    {error}", flush=True)
            counts = f"{len(faults)} of {len(sweep.faults)} faults, {failures - before} failed"
            print(f"{name}: {counts}", flush=True)
    return int(failures > 0)


sys.exit(main())
