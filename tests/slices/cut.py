"""Which files each slice has.

A slice has whole files of one environment, so its tests share their fixtures, and pytest imports no
others. Only a file that takes longer than a slice is divided.
"""

import json
import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
DURATIONS = Path(__file__).with_name("durations.json")
"""The seconds that each file adds to its slice on two cores, by environment."""

SLICE_SECONDS = 500
"""On two fast cores. Slow ones need half as much again."""
_NEW_FILE_SECONDS = 60

ENVIRONMENTS = {
    "local": [r"mark\.long|long_except"],
    "cluster": [r"mark\.long", r"mark\.e2e"],
    "examples": [r"mark\.examples"],
    "flower": [r"mark\.flower"],
}
"""What the text of a file has if it has tests for an environment. Files cannot be imported to find
that out, because they may need another environment's packages."""

_NEVER_LOCAL = re.compile(r"^pytestmark = (.*|\[[^]]*)mark\.(e2e|examples|flower)", re.MULTILINE)

_LARGE_IMAGES = ("team_images", "torch_worker_image")
"""Fixtures whose images take minutes to build."""


@dataclass(frozen=True)
class Slice:
    environment: str
    files: list[str]
    seconds: float
    part: str = "1/1"
    """With ``2/3``, it has every third test of its file, from the second on."""


def may_have_tests(text, environment):
    """Return whether the slices of an environment include a file with this text."""
    if environment == "local" and _NEVER_LOCAL.search(text):
        return False
    return all(re.search(pattern, text) for pattern in ENVIRONMENTS[environment])


def cut_slices():
    """Return all slices. The first has the number 1."""
    texts = {
        path.relative_to(ROOT).as_posix(): path.read_text("utf-8")
        for path in sorted(ROOT.glob("tests/**/test_*.py"))
    }
    # Files that need the same images come together.
    files = sorted(texts, key=lambda file: [image in texts[file] for image in _LARGE_IMAGES])
    recorded = json.loads(DURATIONS.read_text("utf-8"))

    slices = []
    for environment in ENVIRONMENTS:
        durations = {
            file: recorded.get(environment, {}).get(file, _NEW_FILE_SECONDS)
            for file in files
            if may_have_tests(texts[file], environment)
        }
        slices += _pack(environment, durations)
    return slices


def _pack(environment, durations):
    """Return slices of neighboring files, followed by the parts of the files that are too long."""
    groups, parts = [[]], []
    for file, seconds in durations.items():
        count = round(seconds / SLICE_SECONDS)
        if count > 1:
            parts += [
                Slice(environment, [file], seconds / count, f"{number}/{count}")
                for number in range(1, count + 1)
            ]
            continue
        filled = sum(durations[other] for other in groups[-1])
        if filled and filled + seconds / 2 > SLICE_SECONDS:
            groups.append([])
        groups[-1].append(file)

    whole = [Slice(environment, group, sum(map(durations.get, group))) for group in groups if group]
    return whole + parts
