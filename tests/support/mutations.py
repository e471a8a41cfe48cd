"""Run a script against a copy of the package that has a bug, to find out whether a test would
notice.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]


def is_applicable(replacements):
    """Return whether each text that `run_mutated` would replace still occurs exactly once."""
    return all(
        (REPOSITORY / "fedcore" / file).read_text().count(correct) == 1
        for file, correct, _ in replacements
    )


def run_mutated(replacements, script):
    """Return what a script prints.

    Each replacement is a file of the package, a text that occurs once in it, and the new text.
    """
    with tempfile.TemporaryDirectory() as folder:
        package = shutil.copytree(REPOSITORY / "fedcore", Path(folder, "fedcore"))
        Path(folder, "tests").symlink_to(REPOSITORY / "tests")
        for file, correct, wrong in replacements:
            source = (package / file).read_text()
            assert source.count(correct) == 1, (
                f"{file} has changed; update the mutation of {correct!r}"
            )
            (package / file).write_text(source.replace(correct, wrong))
        return subprocess.run(
            [sys.executable, "-c", script],
            cwd=folder,
            check=True,
            stdout=subprocess.PIPE,
            text=True,
        ).stdout


def report(faults, find):
    """Print what ``find`` returns for each fault, and return the exit code: 1 if any was
    not found.
    """
    found = 0
    for fault in faults:
        evidence = find(fault)
        found += bool(evidence)
        print(f"{fault}\n    {evidence or 'NOT FOUND'}", flush=True)
    print(f"found {found} of {len(faults)}")
    return int(found < len(faults))
