"""A differential test of networks: wherever NCCL or Gloo works, gradwire must work too.

Run it as root in the repository's root, as `PYTHONPATH=tests python -m networks`. It exits with 1
if only gradwire fails or waits, or if no scenario could be compared. GRADWIRE_CLI selects another
build of the command and its plugin.
"""

import argparse
import collections
import itertools
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import skips
from networks.comparison import compare
from networks.scenario import draw

#: A restart without a carrier, a firewall, few descriptors, a link-local port, and both families.
DEFAULT_SEEDS = [0, 77, 103, 136, 151]


def main():
    parser = argparse.ArgumentParser(prog="networks", description=__doc__)
    parser.add_argument("seeds", nargs="*", type=int, default=DEFAULT_SEEDS)
    parser.add_argument("--minutes", type=float, help="count up from the first seed for this long")
    arguments = parser.parse_args()
    if subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode:
        print("skipped: this test needs root and network namespaces")
        return int(skips.IS_STRICT)
    seeds = arguments.seeds
    if arguments.minutes:
        end = time.monotonic() + 60 * arguments.minutes
        seeds = itertools.takewhile(lambda _: time.monotonic() < end, itertools.count(seeds[0]))
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # This removes the namespaces.
    counts = collections.Counter()
    for seed in seeds:
        scenario, folder = draw(seed), Path(tempfile.mkdtemp(prefix=f"networks-{seed}-"))
        verdict, reason = compare(scenario, folder)
        counts[verdict] += 1
        print(f"seed {seed}, {scenario.job}: {verdict}{reason and ': '}{reason}", flush=True)
        if verdict in ("passed", "skipped"):
            shutil.rmtree(folder)
        else:
            print(f"  {scenario}\n  The logs are in {folder}.", flush=True)
    print(", ".join(f"{count} {verdict}" for verdict, count in counts.items()))
    return int(counts["FAILED"] > 0 or counts["passed"] == 0)


sys.exit(main())
