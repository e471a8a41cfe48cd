"""A class name identifies one class, so that a search or a traceback leads to one definition."""

import re
from collections import defaultdict
from pathlib import Path

from support.extension import list_sources

REPOSITORY = Path(__file__).parents[1]
CLASS_NAME = re.compile(r"^ *class (\w+)[(:\[]", re.MULTILINE)


def test_class_names_are_unique() -> None:
    files = defaultdict(list)
    for path in list_sources():
        file = path.relative_to(REPOSITORY)
        if "templates" in file.parts:  # each template is a project of its own
            continue
        for name in CLASS_NAME.findall(path.read_text()):
            files[name].append(str(file))
    assert len(files["Strategy"]) == 1
    assert {name: found for name, found in files.items() if len(found) > 1} == {}
