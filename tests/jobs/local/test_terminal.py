"""The live view on a real terminal that is resized."""

import os
import subprocess
import sys

import pytest

from support.limits import HANG_SECONDS
from support.programs import program
from support.waiting import eventually

pytestmark = pytest.mark.long

DRAW = """
from rich.console import Console
from fedcore.reporting.views.live_state import LiveState
from fedcore.reporting.views.live_view import LiveView
from fedcore.spec import Quorum

header = "fedcore 0.1.0 · steps · 3 workers · quorum 3 of 3 (75 %) · 1000 rounds"
with LiveView(Console(stderr=True), LiveState.begin(1000, 3, Quorum()), header) as view, open("again") as again:
    for _ in again:  # a drawing for each line, so that the terminal is never resized in the middle of one
        view._draw()
"""  # noqa: E501


@pytest.fixture
def tmux(tmp_path):
    """Return a function for commands of a terminal server that ends with the test."""

    def ask(*words):
        command = [program("tmux"), "-S", str(tmp_path / "tmux"), "-f", os.devnull, *words]
        return subprocess.run(
            command, check=True, capture_output=True, text=True, timeout=HANG_SECONDS, cwd=tmp_path
        ).stdout

    yield ask
    ask("kill-server")


def columns(tmux):
    return os.get_terminal_size(
        os.open(tmux("display-message", "-p", "#{pane_tty}").strip(), os.O_RDONLY | os.O_NOCTTY)
    ).columns


def test_a_resized_terminal_shows_the_job_once_and_all_it_says(tmux, tmp_path):
    os.mkfifo(tmp_path / "again")
    (tmp_path / "draw.py").write_text(DRAW, "utf-8")
    tmux("new-session", "-d", "-x", "150", "-y", "50", f"env -u COLUMNS {sys.executable} draw.py")
    with (tmp_path / "again").open("w") as again:
        for width, end in (
            (150, "1000 rounds"),
            (60, "(75 %) · …"),
            (130, "1000 rounds"),
            (40, "quo…"),
            (90, "1000 rounds"),
        ):
            tmux("resize-window", "-x", str(width), "-y", "50")
            eventually(
                lambda width=width: columns(tmux) == width,
                "the program is told the size, which tmux does later",
            )
            print(file=again, flush=True)
            eventually(
                lambda end=end: end in tmux("capture-pane", "-p"),
                f"the header for {width} columns",
            )
            screen = tmux("capture-pane", "-p")
            assert screen.count("fedcore 0") == 1, screen
            assert [screen.count(f"worker-{index}") for index in range(3)] == [1, 1, 1], screen
