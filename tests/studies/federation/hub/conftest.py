import pytest
from typer.testing import CliRunner

from fedcore.cli.main import app
from support.local_federation import LocalFederation


@pytest.fixture
def federation(tmp_path):
    """A hub whose sites have joined. Nothing is running."""
    return LocalFederation(tmp_path, ("a", "b", "c"))


@pytest.fixture
def fedcore(federation, monkeypatch):
    """Run a command of the organizer in this process, and return its output."""
    monkeypatch.chdir(federation.folder)

    def run(*words, code=0):
        done = CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)
        assert done.exit_code == code, done.output
        return done.output

    return run
