"""``fedcore compare``: compare runs as text, JSON or HTML."""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING

from fedcore._util.files.sync import write_atomically
from fedcore.cli.error_output import fail
from fedcore.jobs.local.runs import find_or_copy_run
from fedcore.jobs.messenger import TerminalMessenger
from fedcore.reporting.views.terminal import align
from fedcore.reporting.write_report import INSTALL_HINT, NoRunError, can_draw

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path


def compare(texts: Sequence[str], *, as_one_object: bool, html: Path | None) -> int:
    """Print the comparison, and return the exit code.

    That is 1 if the page could not be written, and 2 if a run was not found.
    """
    if html is not None and not can_draw():
        return fail(f"--html needs matplotlib; {INSTALL_HINT}", 1)
    from fedcore.reporting.compare import (
        as_json,
        compare_page,
        compare_tables,
        find_warnings,
        read_settings,
        titles,
    )

    try:
        settings = read_settings([find_or_copy_run(text, TerminalMessenger()) for text in texts])
    except NoRunError as error:
        return fail(error)

    if as_one_object:
        print(json.dumps(as_json(settings), ensure_ascii=False, default=str))
    else:
        blocks = []
        for table in compare_tables(settings):
            blocks.append(align([table.head, *table.rows]))
            if table.note:
                blocks.append(table.note)
        print("\n\n".join(blocks), flush=True)
    for sentence in find_warnings(settings):
        print(f"warning: {sentence}", file=sys.stderr)

    if html is not None:
        from fedcore.reporting.html_page import render
        from fedcore.reporting.plots import draw_compared

        histories = {
            title: [run.history for run in setting.shown]
            for title, setting in zip(titles(settings), settings, strict=True)
        }
        try:
            page = compare_page(settings, draw_compared(histories))
            write_atomically(html, render(page))
        except OSError as error:
            return fail(f"{html} cannot be written: {error.strerror or error}", 1)
        print(f"Report  {html}", file=sys.stderr)
    return 0
