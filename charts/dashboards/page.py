"""Write generated tables into pages of docs/, each between the lines ``<!-- NAME -->`` and
``<!-- end -->``.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

DOCS: Final = Path(__file__).parents[2] / "docs"


def fill(page: str, name: str, head: Sequence[str], rows: Iterable[Iterable[str]]) -> str:
    """Replace the table of this name in the text of a page."""
    lines = [f"| {' | '.join(cells)} |" for cells in (head, *rows)]
    lines.insert(1, "|---" * len(head) + "|")
    table = "\n".join(lines)
    between = f"(<!-- {name} -->\n).*?(<!-- end -->)"
    made, found = re.subn(
        between, lambda match: f"{match[1]}\n{table}\n\n{match[2]}", page, flags=re.DOTALL
    )
    assert found == 1, f"{name}: expected one placeholder for the table, found {found}"
    return made
