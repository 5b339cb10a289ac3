"""Run random loops and resumes on the last release and on this checkout, and compare them.

Weights must be bit-identical and warnings equal, unless ``corrections.py`` lists the difference.
"""

import argparse
import sys
from collections import Counter

from last_release.comparison import compare
from last_release.corrections import BY_RELEASE
from last_release.packages import package_of, results_of
from last_release.scenario import draw

from testbed import ROOT
from testbed.revisions import commit_of


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    # The default seeds include 2266, a rare resume of qsgd by node on further nodes.
    add("--first", type=int, default=2240, help="seed")
    add("--count", type=int, default=60, help="seeds")
    add("--old", help="a revision (default: that in .ci/last-release)")
    add("--new", help="a revision (default: this checkout)")
    add("--current-core", action="store_true", help="use this checkout's extension; build none")
    args = parser.parse_args()
    if args.count < 1:
        parser.error("--count must be at least 1")
    try:
        release = commit_of(args.old or (ROOT / ".ci/last-release").read_text().strip())
        new = commit_of(args.new) if args.new else None
    except ValueError as error:
        parser.error(str(error))
    packages = {"old": package_of(release, args.current_core), "new": ROOT / "python"}
    if new:
        packages["new"] = package_of(new, args.current_core)
    results = [results_of(path, name, args.first, args.count) for name, path in packages.items()]
    return report(args.first, *results, BY_RELEASE.get(release, ()))


def report(first, old, new, corrections):
    counts = Counter()
    for seed, pair in enumerate(zip(old, new, strict=True), first):
        used, faults = compare(draw(seed), *pair, corrections)
        counts.update(["Faulty"] if faults else used or ["Identical"])
        if faults:
            print(draw(seed), *faults, sep="\n  ")
    for name, count in counts.most_common():
        print(f"{count:5}  {name}")
    print(f"{counts['Faulty']} of {len(new)} seeds have faults")
    return int(counts["Faulty"] > 0)


if __name__ == "__main__":
    sys.exit(main())
