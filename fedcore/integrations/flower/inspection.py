"""Run a ServerApp until it starts its strategy, in a process of its own, to learn its settings."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fedcore.integrations.flower.errors import FlowerAppError
from fedcore.integrations.flower.project import FlowerProject
from fedcore.integrations.flower.settings import NodeSampling, ServerSettings
from fedcore.tasks.errors import EntrypointError, describe_error

if TYPE_CHECKING:
    from collections.abc import Mapping


def inspect_server_app(
    project: FlowerProject, run_config: Mapping[str, Any], nodes: int
) -> ServerSettings:
    """Return the settings with which the app starts its strategy, or raise `FlowerAppError`."""
    with tempfile.TemporaryDirectory(prefix="fedcore-flower-") as folder:
        file = Path(folder) / "settings.json"
        command = [sys.executable, "-P", "-m", __name__, str(project.folder), str(nodes), str(file)]
        process = subprocess.run(
            command,
            input=json.dumps(run_config),
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        if not file.exists():
            lines = process.stderr.strip().splitlines()
            last_line = lines[-1] if lines else "it printed nothing"
            raise FlowerAppError(
                f"the ServerApp's process ended with exit code {process.returncode}: {last_line}"
            )
        result = json.loads(file.read_bytes())
    if "error" in result:
        raise FlowerAppError(result["error"])
    # JSON has turned each `NodeSampling` into a list of its fields.
    for method in ("train", "evaluate"):
        result[method] = NodeSampling(*result[method])
    return ServerSettings(**result)


def main() -> None:
    """Inspect the app that `inspect_server_app` names, and write its settings or an error."""
    from fedcore.integrations.flower.server_app import ServerRun

    folder, nodes, file = sys.argv[1:]
    try:
        project = FlowerProject.read(Path(folder))
        run = ServerRun(project, json.load(sys.stdin), int(nodes))
        result = asdict(run.begin())
        run.abandon()
    except (FlowerAppError, EntrypointError) as error:
        result = {"error": str(error)}
    except Exception as error:  # noqa: BLE001 - user code
        result = {"error": f"the ServerApp failed: {describe_error(error)}: {error}"}
    Path(file).write_text(json.dumps(result), "utf-8")
    os._exit(0)  # the app may have started threads


if __name__ == "__main__":
    main()
