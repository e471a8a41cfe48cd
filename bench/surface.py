"""Count what a user has to learn: the commands and their flags.

It measures whichever FedCore is imported, so ``PYTHONPATH=CHECKOUT python bench/surface.py`` gives
the figures of another commit.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from typer.main import get_command

from fedcore.cli.fedjob.main import app as plugin_app
from fedcore.cli.main import app
from fedcore.cli.process_command import coordinator_app, worker_app

if TYPE_CHECKING:
    from collections.abc import Iterator


def measure_surface() -> dict[str, int]:
    """Count the commands and flags that ``--help`` shows.

    A command of the plugin counts unless it is one of ``fedcore`` under another name. ``flags``
    counts a flag once for each command that has it, and ``flag_names`` only once.
    """
    program: Any = get_command(app)
    program.commands["coordinator"] = get_command(coordinator_app())
    program.commands["worker"] = get_command(worker_app())
    commands = list(_visible_commands(program))
    shared = {command.callback for command in app.registered_commands}
    if any(command.callback not in shared for command in plugin_app.registered_commands):
        commands += _visible_commands(get_command(plugin_app))

    flags = []
    for command in commands:
        options = [option for option in command.params if option.param_type_name == "option"]
        flags += [option.opts[0] for option in options if not option.hidden]
    return {"commands": len(commands), "flags": len(flags), "flag_names": len(set(flags))}


def _visible_commands(group: Any) -> Iterator[Any]:
    for command in group.commands.values():
        if hasattr(command, "commands"):
            yield from _visible_commands(command)
        elif not command.hidden:
            yield command


if __name__ == "__main__":
    print(json.dumps(measure_surface()))
