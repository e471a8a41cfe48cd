"""The table of docs/reference/templates.md names every template, with the number of its lines."""

import re
import runpy

import pytest

from fedcore.cli.init import find_templates, templates
from tests.cluster.places import REPOSITORY

PAGE = (REPOSITORY / "docs/reference/templates.md").read_text(encoding="utf-8")
ROWS = {
    cells[0]: cells
    for cells in (
        re.split(r" *\| *", row) for row in re.findall(r"^\| (`.*) \|$", PAGE, re.MULTILINE)
    )
}


@pytest.mark.parametrize("template", templates())
def test_the_table_has_the_lines_of_each_template(template):
    code_lines = runpy.run_path(str(REPOSITORY / "docs/site/code_lines.py"))["code_lines"]
    source = "".join(
        path.read_text(encoding="utf-8")
        for path in find_templates()[template].glob("*.py")
        if not path.name.startswith("test_")
    )
    _, _, _, lines, _, _, bound = ROWS[f"`{template}`"]
    assert lines == str(code_lines(source))
    assert bound
