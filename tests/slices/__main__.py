"""List the slices, each with its environment: local, cluster, examples or flower."""

import argparse
import json
import signal
import subprocess
import sys

from tests.slices.cut import ROOT, cut_slices


def main():
    slices = dict(enumerate(cut_slices(), 1))
    parser = argparse.ArgumentParser(prog="python -m tests.slices", description=__doc__)
    parser.add_argument("--numbers", action="store_true", help="print only these, as JSON")
    parser.add_argument("--make", metavar="SLICE", help="print the arguments for make")
    arguments = parser.parse_args()

    if arguments.numbers:
        print(json.dumps(list(slices)))
    elif arguments.make is None:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # for `| head`
        for number, one in slices.items():
            print(describe(number, one))
    else:
        print(choose(slices, arguments.make or str(count_commits() % len(slices) + 1)))


def choose(slices, name):
    """Return the arguments with which make runs a slice, or the long tests of a file."""
    if name.isdecimal() and int(name) in slices:
        chosen = slices[int(name)]
        print(describe(name, chosen), file=sys.stderr)
        return f"long-{chosen.environment} PART={chosen.part} FILES={','.join(chosen.files)}"

    targets = {f"long-{one.environment}" for one in slices.values() if name in one.files}
    if not targets:
        sys.exit(f"error: SLICE must be a number up to {len(slices)}, or a file with long tests")
    return f"{' '.join(sorted(targets))} PART=1/1 FILES={name}"


def describe(number, one):
    part = "" if one.part == "1/1" else f", part {one.part}"
    title = f"slice {number} ({one.environment}, {one.seconds / 60:.0f} minutes{part})"
    return f"{title}: {' '.join(one.files)}"


def count_commits():
    return int(subprocess.check_output(["git", "rev-list", "--count", "HEAD"], cwd=ROOT))


if __name__ == "__main__":
    main()
