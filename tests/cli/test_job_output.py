"""``fedcore watch --open`` on this machine. tests/e2e/test_endings.py has that of a cluster."""

from contextlib import nullcontext
from pathlib import Path

from typer.testing import CliRunner

from fedcore.cli.main import app
from fedcore.jobs.local.backend import LocalJob


def test_watch_opens_the_live_page_or_says_that_there_is_none(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DISPLAY", ":0")
    Path("run").mkdir()
    Path("run/events.jsonl").touch()
    pages = []
    monkeypatch.setattr("webbrowser.open", pages.append)

    result = CliRunner().invoke(app, ["watch", "run", "--open"])
    assert (result.exit_code, pages) == (2, [])
    assert "no live page now; see `fedcore report run`" in result.stderr

    monkeypatch.setattr(LocalJob, "live_page", lambda _: nullcontext("http://127.0.0.1:9464/"))
    result = CliRunner().invoke(app, ["watch", "run", "--open"])
    assert (result.exit_code, pages) == (130, ["http://127.0.0.1:9464/"])
