"""Flower apps, run as a user runs them."""

import json
import subprocess
import sys
from pathlib import Path
from textwrap import dedent
from types import SimpleNamespace

import pytest
from safetensors.numpy import load_file

_PYPROJECT = """
[tool.flwr.app.components]
serverapp = "app:server"
clientapp = "app:client"

[tool.flwr.app.config]
rounds = 2
train.rate = 0.5
name = "plain"
"""
_IMPORTS = """
import json, os
from pathlib import Path
import numpy as np
from flwr.app import *
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import *

server, client = ServerApp(), ClientApp()

def note(file, *values):
    with open(file, "a") as stream:
        stream.write(json.dumps(values) + "\\n")

def reply(message, arrays=None, **metrics):
    content = RecordDict({"metrics": MetricRecord({name.replace("__", "-"): value for name, value in metrics.items()})})
    if arrays is not None:
        content["arrays"] = ArrayRecord(arrays)
    return Message(content, reply_to=message)
"""  # noqa: E501


@pytest.fixture
def write_app(tmp_path):
    """Write an app whose module defines ``server`` and ``client``, and return its folder."""

    def write(*sources):
        (folder := tmp_path / "app").mkdir(exist_ok=True)
        (folder / "pyproject.toml").write_text(_PYPROJECT)
        (folder / "app.py").write_text(_IMPORTS + "".join(map(dedent, sources)))
        return folder

    return write


@pytest.fixture
def run_app(tmp_path_factory):
    """Run an app in a new working directory. Options with an equals sign are fields of the spec."""

    def run(app, *options, exit_code=0, command="run"):
        folder = tmp_path_factory.mktemp("flower")
        words = [
            word
            for option in map(str, options)
            for word in (("--set", f"spec.{option}") if "=" in option else (option,))
        ]
        words += (
            [
                "--run-dir",
                "run",
                "--no-report",
                "--set",
                "spec.failurePolicy.restartBackoffSeconds=1",
            ]
            if command == "run"
            else []
        )
        done = subprocess.run(
            [sys.executable, "-m", "fedcore.cli.main", command, app, *words],
            cwd=folder,
            capture_output=True,
            text=True,
        )
        output = done.stdout + done.stderr
        assert done.returncode == exit_code, output + "".join(
            map(Path.read_text, folder.glob("run/logs/*.log"))
        )
        model, summary = folder / "run/model.safetensors", folder / "run/summary.json"
        return SimpleNamespace(
            folder=folder,
            output=output,
            stdout=done.stdout,
            bytes=model.read_bytes() if model.exists() else None,
            weights=load_file(model) if model.exists() else None,
            summary=json.loads(summary.read_text()) if summary.exists() else None,
            notes=lambda file: [
                json.loads(line) for line in (folder / file).read_text().splitlines()
            ],
        )

    return run
