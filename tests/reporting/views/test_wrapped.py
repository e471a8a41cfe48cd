"""Wrapping text for a terminal."""

import sys

from fedcore.reporting.views.terminal import wrapped


def test_a_command_is_not_broken_across_lines(monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "40")
    command = "`kubectl fedjob resume project --project /home/me/my-own-project -n team`"
    assert wrapped(f"Continue with {command} when it is fixed.").splitlines() == [
        "Continue with",
        command,
        "when it is fixed.",
    ]
