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
from fedcore.integrations.flower.settings import ServerSettings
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
        done = subprocess.run(
            command,
            input=json.dumps(run_config),
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
        if not file.exists():
            last = (done.stderr.strip().splitlines() or ["it printed nothing"])[-1]
            raise FlowerAppError(
                f"the ServerApp's process ended with exit code {done.returncode}: {last}"
            )
        found = json.loads(file.read_bytes())
    if "error" in found:
        raise FlowerAppError(found["error"])
    return ServerSettings(**found | {phase: tuple(found[phase]) for phase in ("train", "evaluate")})


def main() -> None:
    """Inspect the app in the folder of the first argument, and write the result to the file of the
    last one.
    """
    from fedcore.integrations.flower.server_app import ServerRun

    folder, nodes, file = sys.argv[1:]
    try:
        run = ServerRun(FlowerProject.read(Path(folder)), json.load(sys.stdin), int(nodes))
        found = asdict(run.begin())
        run.abandon()
    except (FlowerAppError, EntrypointError) as error:
        found = {"error": str(error)}
    except Exception as error:  # noqa: BLE001 - user code
        found = {"error": f"the ServerApp failed: {describe_error(error)}: {error}"}
    Path(file).write_text(json.dumps(found), "utf-8")
    os._exit(0)  # the app may have started threads


if __name__ == "__main__":
    main()
