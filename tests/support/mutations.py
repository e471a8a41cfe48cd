"""Run a script against a copy of the product that has a bug, to find out whether a test would
notice.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from fedcore._util.installation import list_own_packages

REPOSITORY = Path(__file__).parents[2]
_SOURCES = list(list_own_packages().values())


def _locate(file, packages):
    """Return a file that is named relative to the one package that has it."""
    (path,) = [package / file for package in packages if (package / file).exists()]
    return path


def is_applicable(replacements):
    """Return whether each text that `run_mutated` would replace still occurs exactly once."""
    return all(
        _locate(file, _SOURCES).read_text().count(correct) == 1 for file, correct, _ in replacements
    )


def run_mutated(replacements, script):
    """Return what a script prints.

    Each replacement is a file of the core or the studies, a text that occurs once in it, and the
    new text.
    """
    with tempfile.TemporaryDirectory() as folder:
        copies = [shutil.copytree(source, Path(folder, source.name)) for source in _SOURCES]
        Path(folder, "tests").symlink_to(REPOSITORY / "tests")
        for file, correct, wrong in replacements:
            path = _locate(file, copies)
            source = path.read_text()
            assert source.count(correct) == 1, (
                f"{file} has changed; update the mutation of {correct!r}"
            )
            path.write_text(source.replace(correct, wrong))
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
