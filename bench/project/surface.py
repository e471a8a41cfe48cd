"""Count what a user has to learn, and a developer to read, in the core and in the studies."""

from __future__ import annotations

import inspect
import re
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
    from collections.abc import Iterable, Iterator


_ROOT = Path(fedcore.__file__).parents[1]
_STUDY_FIELDS = (("study",), ("task", "analysis"), ("workers", "sites"))
"""Parts of a job that need the extension."""


def measure_surface() -> dict[str, Any]:
    """Return each count for the core and for the studies, and the fields of a site's policy."""
    commands = _list_commands()
    lines = {
        "core": _count_lines(_ROOT / "fedcore") + _count_lines(_ROOT / "operator"),
        "studies": _count_lines(_ROOT / "studies/fedcore_studies"),
    }
    return {
        "lines": lines,
        "commands": _split((_is_of_studies(command), 1) for command in commands),
        "flags": _split((_is_of_studies(one), len(_list_flags(one))) for one in commands),
        "flag_names": len({flag for command in commands for flag in _list_flags(command)}),
        "job_fields": _split((_needs_studies(path), 1) for path in _field_paths(Spec)),
        "policy_fields": sum("approved" not in path for path in _field_paths(SitePolicy)),
        "refused_pairs": _count_refused_pairs(),
        "words_of_docs": _count_words(),
    }


def _split(counts: Iterable[tuple[bool, int]]) -> dict[str, int]:
    """Add up counts, each of which comes with whether it belongs to the studies."""
    sums = {"core": 0, "studies": 0}
    for is_of_studies, count in counts:
        sums["studies" if is_of_studies else "core"] += count
    return sums


def _count_lines(folder: Path) -> int:
    return sum(file.read_bytes().count(b"\n") for file in folder.rglob("*.py"))


def _count_words() -> dict[str, int]:
    """Count the words in docs/. The navigation's section Studies says which pages are theirs."""
    navigation = (_ROOT / "mkdocs.yml").read_text("utf-8")
    (section,) = re.findall(r"^  - Studies:\n((?:    .*\n)+)", navigation, re.MULTILINE)
    study_pages = {_ROOT / "docs" / path for path in re.findall(r"\S+\.md", section)}
    pages = (_ROOT / "docs").rglob("*.md")
    return _split((page in study_pages, len(page.read_text("utf-8").split())) for page in pages)


def _needs_studies(path: tuple[str, ...]) -> bool:
    return any(path[: len(part)] == part for part in _STUDY_FIELDS)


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


def _count_refused_pairs() -> dict[str, int]:
    """Count the rows of the generated page that lists them."""
    page = (_ROOT / "docs/reference/compatibility.md").read_text("utf-8")
    tables = re.findall(r"^\|---.*\n((?:\| .*\n)+)", page, re.MULTILINE)
    rows = [row for table in tables for row in table.splitlines()]
    return _split((bool(re.search(r"workers\.sites|task\.analysis", row)), 1) for row in rows)


def _list_commands() -> list[Any]:
    """Return the commands that ``--help`` shows.

    A command of the plugin counts unless it is one of ``fedcore`` under another name.
    """
    program: Any = get_command(app)
    program.commands["coordinator --job"] = get_command(coordinator_app())
    program.commands["worker --coordinator"] = get_command(worker_app())
    commands = list(_visible_commands(program))
    shared = {command.callback for command in app.registered_commands}
    if any(command.callback not in shared for command in build_plugin().registered_commands):
        commands += _visible_commands(get_command(build_plugin()))
    return commands


def _is_of_studies(command: Any) -> bool:
    return str(inspect.unwrap(command.callback).__module__).startswith("fedcore_studies.")


def _list_flags(command: Any) -> list[str]:
    options = [option for option in command.params if option.param_type_name == "option"]
    return [option.opts[0] for option in options if not option.hidden]


def _visible_commands(group: Any) -> Iterator[Any]:
    for command in group.commands.values():
        if hasattr(command, "commands"):
            yield from _visible_commands(command)
        elif not command.hidden:
            yield command
