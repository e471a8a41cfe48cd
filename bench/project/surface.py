"""Count what a user has to learn: commands, flags, fields, and refused pairs of options."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any, get_args

from pydantic import BaseModel
from typer.main import get_command

import fedcore
from fedcore.cli.fedjob.main import build_app as build_plugin
from fedcore.cli.main import app
from fedcore.cli.process_command import coordinator_app, worker_app
from fedcore.spec.models import Spec
from fedcore_studies.federation.site.policy import SitePolicy

if TYPE_CHECKING:
    from collections.abc import Iterator


_PACKAGE = Path(fedcore.__file__).parent


def measure_surface() -> dict[str, int]:
    """Return all counts. ``job_fields`` includes ``study_fields``, those under ``spec.study``."""
    job_fields = _field_paths(Spec)
    return {
        **_count_commands(),
        "job_fields": len(job_fields),
        "study_fields": sum(path[0] == "study" for path in job_fields),
        "policy_fields": sum("approved" not in path for path in _field_paths(SitePolicy)),
        "refused_pairs": _count_refused_pairs(),
    }


def _field_paths(annotation: Any) -> list[tuple[str, ...]]:
    """Return the paths of the fields within a type that have no fields themselves."""
    if not (isinstance(annotation, type) and issubclass(annotation, BaseModel)):
        return [path for argument in get_args(annotation) for path in _field_paths(argument)]
    paths: list[tuple[str, ...]] = []
    for name, field in annotation.model_fields.items():
        if inner_paths := _field_paths(field.annotation):
            paths += [(name, *path) for path in inner_paths]
        else:
            paths.append((name,))
    return paths


def _count_refused_pairs() -> int:
    """Count the rows of the generated page that lists them."""
    page = (_PACKAGE.parent / "docs/reference/compatibility.md").read_text("utf-8")
    headers = page.count("\n|---")
    return page.count("\n| ") - headers


def _count_commands() -> dict[str, int]:
    """Count the commands and flags that ``--help`` shows.

    A command of the plugin counts unless it is one of ``fedcore`` under another name. ``flags``
    counts a flag once for each command that has it, and ``flag_names`` only once.
    """
    program: Any = get_command(app)
    program.commands["coordinator --job"] = get_command(coordinator_app())
    program.commands["worker --coordinator"] = get_command(worker_app())
    commands = list(_visible_commands(program))
    shared = {command.callback for command in app.registered_commands}
    if any(command.callback not in shared for command in build_plugin().registered_commands):
        commands += _visible_commands(get_command(build_plugin()))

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
